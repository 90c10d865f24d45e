"""Static tokens, for service accounts and for zones without Keystone.

The token file is JSON, {"tokens": [{"sha256", "user", "project", "roles"}]}, and optionally "name" and "ends_s" in
seconds since 1970. It has digests, never tokens. It is read again when it changes; if it is invalid then, the error is
logged and the earlier tokens stay valid. The zone refuses a token that it has revoked (`revoked_tokens`), even if the
file still has it.
"""

import bisect
import fcntl
import hashlib
import json
import logging
import os
import re
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Any, Literal, NamedTuple

from raftreg.credentials.expiry import DAY_S, Expiry
from raftreg.service import handwritten_files, mistakes
from raftreg.service.causes import cause_of
from raftreg.service.known_time import known_time
from raftreg.service.limit_use import Limit, Use
from raftreg.service.mistakes import warn
from raftreg.service.problems import Problem
from zonegw.access.identity import Identity, Scope
from zonegw.errors import ConfigError

logger = logging.getLogger(__name__)

TOKEN_BYTES = 32
TOKENS_MAX = 100_000
_REMEDY = "remove the expired tokens with `zonegw token revoke --expired`, and revoke unused ones"
# The ID of a token is the beginning of its digest.
ID_CHARS = 12
REVOCATIONS_PATH = "/tokens/revoked"
"""The route of revoked tokens, on the operator socket and between the gateways of a group."""
TokenState = Literal["in_file", "not_in_file", "unreachable", "unsupported"]
"""What a gateway reports of a revoked token. With the first two it refuses the token; with the last it can't."""
# In the year 9892: later dates can't be printed.
_ENDS_MAX_S = 250_000_000_000
# Shorter than for certificates: a token is quickly replaced, and the file doesn't say whether it was meant to last.
_NOTICE_S = 14 * DAY_S
_LISTED = ("name", "user", "project", "roles", "ends_s")
# Bounds of the registry for the actor of a command. Beyond them a write would be acknowledged here and refused there.
NAME_CHARS_MAX = 255
ROLES_MAX = 64
_HIERARCHY = ("admin", "manager", "member", "reader")
_KEYS = ("sha256", *_LISTED)
# Patterns of unknown keys that were probably meant to expire or disable a token.
_MEANS_END = re.compile(r"(?i)(?<![a-z])(end(?!point)|exp(?!l)|ttl|days)|until|valid|life|after|deadline|timeout")
_MEANS_ON = ("enabled", "active", "valid")
_MEANS_OFF = ("disabled", "revoked", "expired", "inactive", "deleted")


class Grant(NamedTuple):
    """The identity that a static token authenticates, and the token's expiry in seconds since 1970."""

    identity: Identity
    ends_s: int


class TokenFile:
    """Looks up static tokens in the token file, and reloads the file when it changes.

    A token is ignored if `is_revoked` returns true for its ID. The constructor raises ConfigError if the file is
    invalid.
    """

    def __init__(self, path: Path, is_revoked: Callable[[str], bool] = lambda _token_id: False) -> None:
        self._path = path
        self._is_revoked = is_revoked
        self._stamp: tuple[int, int, int] | None = None
        self._grants: dict[str, Grant] = {}
        self._ends_s: list[tuple[int, str]] = []  # with the tokens' IDs
        self._fingerprint: tuple[frozenset[str], bytes] | None = None
        self._is_usable = True
        self._reload(first=True)
        self.problem = Problem("tokens file", logger, self._describe_problem, level=logging.DEBUG)
        self.limit = Limit(
            "static_tokens",
            "static tokens",
            lambda: Use(len(self._grants), TOKENS_MAX),
            refused="no further token can be created",
            remedy=_REMEDY,
        )

    def _describe_problem(self) -> str | None:
        """Return a status message if the token file is unusable. It quotes no content, because the status is public."""
        self._reload()
        if self._is_usable:
            return None
        return "it can't be read, so removed tokens stay valid and new ones don't work: run `zonegw config check`"

    def find(self, token: str) -> Identity | None:
        self._reload()
        key = digest(token)
        grant = self._grants.get(key)
        if grant is None or known_time.now_s() >= grant.ends_s or self._is_revoked(key[:ID_CHARS]):
            return None
        return replace(grant.identity, token_id=key[:ID_CHARS])

    def has(self, token_id: str) -> bool:
        """Return whether the file has a token with this ID, even if it is expired or revoked."""
        self._reload()
        return any(key[:ID_CHARS] == token_id for key in self._grants)

    def fingerprint(self, revoked: frozenset[str]) -> bytes:
        """Return a hash of the tokens whose IDs are not in `revoked`, and of their rights."""
        self._reload()
        if self._fingerprint is None or self._fingerprint[0] != revoked:
            rows = sorted(
                (key, who.user, who.project, sorted(who.roles), ends_s)
                for key, (who, ends_s) in self._grants.items()
                if key[:ID_CHARS] not in revoked
            )
            self._fingerprint = revoked, hashlib.sha256(json.dumps(rows).encode()).digest()
        return self._fingerprint[1]

    def next_expiry(self) -> list[Expiry]:
        """Return the expiry of the valid token that expires first, if there is one.

        Its warning does not name the token, because the status is public.
        """
        self._reload()
        first = bisect.bisect_right(self._ends_s, known_time.now_s(), key=lambda entry: entry[0])
        valid = (ends_s for ends_s, token_id in islice(self._ends_s, first, None) if not self._is_revoked(token_id))
        remedy = "find it with `zonegw token list`, give its user a new token, and revoke it"
        return [
            Expiry("static_token", ends_s, "auth.tokens_file: a static token", remedy, _NOTICE_S)
            for ends_s in islice(valid, 1)
        ]

    def reload(self) -> None:
        """Read the token file again, even if it seems unchanged."""
        self._stamp = None
        self._reload()

    def _reload(self, *, first: bool = False) -> None:
        try:
            stat = self._path.stat()
            stamp = (stat.st_mtime_ns, stat.st_size, stat.st_ino)
            if stamp != self._stamp:
                content = self._path.read_bytes()
                self._stamp = stamp  # an invalid file is logged once, not with every request
                with mistakes.logged():
                    self._grants = parse_tokens(handwritten_files.decode_text(content, self._path), self._path)
                self._ends_s = sorted(
                    (grant.ends_s, key[:ID_CHARS]) for key, grant in self._grants.items() if grant.ends_s < _ENDS_MAX_S
                )
                self._fingerprint = None
                self._is_usable = True
        except (OSError, ConfigError) as error:
            if first:
                raise _unusable(error) from error
            self._is_usable = False
            if isinstance(error, OSError):  # the file may reappear unchanged
                self._stamp = None
            logger.error("the token file can't be used, so its earlier tokens stay valid: %s", cause_of(error))


def digest(token: str) -> str:
    return hashlib.sha256(token.encode("utf-8", "surrogateescape")).hexdigest()


def read_tokens(path: Path) -> dict[str, Grant]:
    """Read the token file, and return its grants by token digest. Raises ConfigError."""
    try:
        return parse_tokens(handwritten_files.read_text(path), path)
    except (OSError, ConfigError) as error:
        raise _unusable(error) from error


def _unusable(error: OSError | ConfigError) -> ConfigError:
    problems = [cause_of(error)] if isinstance(error, OSError) else error.problems
    return ConfigError(
        *(f"auth.tokens_file: {problem}; `zonegw token create` writes a valid file" for problem in problems)
    )


def parse_tokens(text: str, path: Path) -> dict[str, Grant]:
    """Parse the content of a token file, and return its grants by token digest.

    Raises ConfigError, and warns of mistakes that leave the file usable.
    """
    document = handwritten_files.parse_json(text, path)
    with mistakes.in_file(path, lambda: handwritten_files.json_lines(text)):
        rows = document.get("tokens") if isinstance(document, dict) else None
        if not isinstance(rows, list) and rows not in ({}, ""):
            raise ConfigError('this is not a token file: it must be {"tokens": [...]}')
        if len(rows) > TOKENS_MAX:
            raise ConfigError(f"the token file has more than {TOKENS_MAX} tokens: {_REMEDY}")
        for name in sorted(document.keys() - {"tokens"}):
            warn(f"{name} is not a known key and is ignored; the only one is tokens")
        return _grants(rows)


def _grants(rows: Iterable[Any]) -> dict[str, Grant]:
    grants: dict[str, Grant] = {}
    problems: list[str] = []
    for number, row in enumerate(rows, 1):
        try:
            grant = _grant(row, f"tokens[{number}]")
        except ConfigError as error:
            problems += error.problems
            continue
        if earlier := grants.get(_digest_in(row)):
            warn(
                f"tokens[{number}] repeats a token, which gets only the common roles and the earlier expiry: "
                "remove one entry"
            )
            who = static_identity(row["user"], row["project"], grant.identity.roles & earlier.identity.roles)
            grant = Grant(who, min(grant.ends_s, earlier.ends_s))
        grants[_digest_in(row)] = grant
    if problems:
        raise ConfigError(*problems)
    return grants


def _grant(row: Any, key: str) -> Grant:
    """Validate one entry of the token file, which messages call `key`, and return its grant. Raises ConfigError."""
    if not isinstance(row, dict):
        raise ConfigError(f"{key} must be an object with sha256, user, project and roles")
    ends_s = _expiry(row, key)
    if missing := [name for name in ("sha256", "user", "project", "roles") if name not in row]:
        raise ConfigError(*(f"{key}.{name} is missing" for name in missing))
    for name in ("sha256", "user", "project", "name"):
        _check_string(row.get(name, ""), f"{key}.{name}")
    for name in ("user", "project"):
        handwritten_files.check_value(f"{key}.{name}", row[name])
    if not re.fullmatch("[0-9a-f]{64}", _digest_in(row)):
        warn(f"{key}.sha256 matches no token: it must be the token's SHA-256 digest, 64 hexadecimal digits")
    return Grant(static_identity(row["user"], row["project"], _roles(row["roles"], f"{key}.roles")), ends_s)


def _digest_in(row: dict[str, Any]) -> str:
    return str(row["sha256"]).strip().lower()


def _check_string(text: Any, key: str) -> None:
    if not isinstance(text, str) or len(text) > NAME_CHARS_MAX or re.search("[\x00\ud800-\udfff]", text):
        raise ConfigError(f"{key}: {text!r:.60} is not a string of at most {NAME_CHARS_MAX} printable characters")


def _roles(written: Any, key: str) -> list[str]:
    if isinstance(written, str | dict):
        written = [written] if isinstance(written, str) else [role for role, has in written.items() if has is True]
        with mistakes.collected():
            written = [role for item in written for role in handwritten_files.items_in(key, item)]
        warn(f"{key} must be a list, and is read as {json.dumps(written)}: write that")
    if not isinstance(written, list):
        raise ConfigError(f'{key} must be a list like ["member"], not {written!r:.60}')
    for item in written:
        _check_string(item, key)
    roles = [role for item in written for role in handwritten_files.items_in(key, item)]
    if len(set(roles)) > ROLES_MAX:
        raise ConfigError(f"{key} has more than {ROLES_MAX} roles")
    return roles


def _expiry(row: dict[str, Any], key: str) -> int:
    """Return the expiry of a token file's entry, in seconds since 1970.

    Warns of unknown keys, but honours those that seem meant to expire or disable the token.
    """
    ends_s = row.get("ends_s", _ENDS_MAX_S)
    if not isinstance(ends_s, int) or not 0 <= ends_s <= _ENDS_MAX_S:
        meant = _seconds(ends_s)
        hint = f"; did you mean {meant}?" if meant else ""
        raise ConfigError(f"{key}.ends_s must be seconds since 1970, not {ends_s!r:.60}{hint}")
    for name in sorted(row.keys() - _KEYS):
        value = row[name]
        unknown = f"{key}.{name} is not a known key"
        if name.lower() in _MEANS_ON + _MEANS_OFF:
            is_end = value is not (name.lower() in _MEANS_ON)
        else:
            is_end = bool(_MEANS_END.search(name)) or mistakes.nearest(name, _KEYS, 0.7) == "ends_s"
        if not is_end or value in (None, "never"):
            warn(f"{unknown} and is ignored; {mistakes.advice(name, _KEYS)}")
            continue
        meant = _seconds(value)
        ends_s = min(ends_s, meant)
        if meant:
            warn(f'{unknown} and is read as "ends_s": {meant}, in seconds since 1970: write that')
        else:
            warn(f"{unknown}, so the token is refused; write ends_s, in seconds since 1970, or remove the token")
    return ends_s


def _seconds(value: Any) -> int:
    """Convert a number or an ISO 8601 time to seconds since 1970. Return 0 if it is invalid or out of range."""
    try:
        if re.fullmatch(r"[0-9.]+", str(value)):
            seconds = float(value)
        else:
            moment = datetime.fromisoformat(str(value))
            seconds = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    except (ValueError, OverflowError):
        return 0
    return int(seconds) if 0 <= seconds <= _ENDS_MAX_S else 0


def static_identity(user: str, project: str, roles: Iterable[str]) -> Identity:
    """Build the identity of a client that Keystone has not authenticated.

    Only the operator can give it the role `admin`, so that role also counts as being in the admin project.
    """
    implied = with_implied(roles)
    return Identity(user, project, implied, scope=Scope(is_admin_project="admin" in implied))


def with_implied(roles: Iterable[str]) -> frozenset[str]:
    """Return the roles plus those that they imply in Keystone, where admin implies manager, member and reader."""
    found = {role.lower() for role in roles}
    for position, role in enumerate(_HIERARCHY):
        if role in found:
            return frozenset(found.union(_HIERARCHY[position:]))
    return frozenset(found)


def create_token(
    path: Path, *, user: str, project: str, roles: list[str], name: str | None = None, ends_s: int | None = None
) -> str:
    """Add a new token to the file, which is created if necessary, and return it. Only its digest is stored."""
    token = secrets.token_hex(TOKEN_BYTES)  # never starts with a dash, which command lines take for an option
    row = {"sha256": digest(token), "user": user, "project": project, "roles": sorted(set(roles))}
    path.parent.mkdir(parents=True, exist_ok=True)
    with _edit_rows(path) as rows:
        rows.append(row | {key: value for key, value in (("name", name), ("ends_s", ends_s)) if value is not None})
    return token


def list_tokens(path: Path) -> list[dict[str, Any]]:
    """Return id, name, user, project, roles and ends_s of each token in the file. Raises ConfigError or OSError."""
    return [_listed(row) for row in _rows(path)]


def id_of(which: str) -> str:
    """Return the ID of a token, given the ID or the token itself."""
    return which if re.fullmatch(f"[0-9a-f]{{{ID_CHARS}}}", which) else digest(which)[:ID_CHARS]


class UnknownToken(RuntimeError):
    """A token that is to be revoked is in no tokens file."""


def revoke_token(path: Path, which: str) -> dict[str, Any]:
    """Remove a token from the file, and return its entry as `list_tokens` does.

    `which` is the token's ID or the token itself. Raises UnknownToken, ConfigError or OSError.
    """
    with _edit_rows(path) as rows:
        found = [row for row in rows if which == _digest_in(row)[:ID_CHARS] or digest(which) == _digest_in(row)]
        if not found:
            raise UnknownToken(f"{path} has no such token; `zonegw token list` shows the IDs")
        rows[:] = [row for row in rows if _digest_in(row) != _digest_in(found[0])]
    return _listed(found[0])


def revoke_expired(path: Path, now_s: float) -> list[dict[str, Any]]:
    """Remove the tokens that have expired at `now_s` from the file, and return their entries as `list_tokens` does.

    Only the operator may ask for this: with a wrong clock, it removes valid tokens.
    """
    with _edit_rows(path) as rows:
        listed = [_listed(row) for row in rows]
        expired = [token for token in listed if token["ends_s"] is not None and token["ends_s"] <= now_s]
        # A token that the file repeats has the earliest expiry of its entries.
        ids = {token["id"] for token in expired}
        rows[:] = [row for row, token in zip(rows, listed, strict=True) if token["id"] not in ids]
    return expired


def _listed(row: dict[str, Any]) -> dict[str, Any]:
    with mistakes.collected():
        roles = _roles(row["roles"], "")
        ends_s = _expiry(row, "")
    meant = row | {"roles": roles, "ends_s": None if ends_s == _ENDS_MAX_S else ends_s}
    return {"id": _digest_in(row)[:ID_CHARS]} | {key: meant.get(key) for key in _LISTED}


def _rows(path: Path) -> list[dict[str, Any]]:
    text = handwritten_files.read_text(path)
    parse_tokens(text, path)
    return list(handwritten_files.parse_json(text, path)["tokens"])


@contextmanager
def _edit_rows(path: Path) -> Iterator[list[dict[str, Any]]]:
    """Yield the token file's entries for editing under a lock, and then replace the file atomically."""
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)  # others may change tokens at the same time
        before = path.stat() if path.exists() else None
        rows = [] if before is None else _rows(path)
        yield rows
        parse_tokens(json.dumps({"tokens": rows}), path)
        fresh = path.with_name(path.name + ".new")
        fresh.unlink(missing_ok=True)
        with open(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as out:
            json.dump({"tokens": rows}, out, indent=1)
            if before is not None:  # root may change the tokens of the gateway's user
                os.fchown(out.fileno(), before.st_uid, before.st_gid)
                os.fchmod(out.fileno(), before.st_mode & 0o777)
            out.flush()
            os.fsync(out.fileno())
        fresh.replace(path)
        os.fsync(directory)  # a revoked token must not reappear after a power failure
    finally:
        os.close(directory)
