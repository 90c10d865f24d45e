"""Static tokens, for service accounts and for zones without Keystone.

The token file is JSON, {"tokens": [{"sha256", "user", "project", "roles"}]}, and optionally "name" and "ends_s" in
seconds since 1970. It has digests, never tokens. It is read again when it changes; if it is invalid then, the error is
logged and the earlier tokens stay valid.
"""

import fcntl
import hashlib
import json
import logging
import os
import secrets
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from raftreg.causes import cause_of
from zonegw.access.identity import Identity
from zonegw.errors import ConfigError

logger = logging.getLogger(__name__)

TOKEN_BYTES = 32
TOKENS_MAX = 100_000
# The ID of a token is the beginning of its digest.
ID_CHARS = 12
# In the year 9892: later dates can't be printed.
_ENDS_MAX_S = 250_000_000_000
_LISTED = ("name", "user", "project", "roles", "ends_s")
# Bounds of the registry for the actor of a command. Beyond them a write would be acknowledged here and refused there.
NAME_CHARS_MAX = 255
ROLES_MAX = 64
_HIERARCHY = ("admin", "manager", "member", "reader")


class Grant(NamedTuple):
    """What a token stands for, and until when."""

    identity: Identity
    ends_s: int


class TokenFile:
    """Static tokens by digest. Raises ConfigError if the file is invalid at the start."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._stamp: tuple[int, int, int] | None = None
        self._grants: dict[str, Grant] = {}
        self._reload(first=True)

    def find(self, token: str) -> Identity | None:
        self._reload()
        grant = self._grants.get(digest(token))
        return grant.identity if grant is not None and time.time() < grant.ends_s else None

    def _reload(self, *, first: bool = False) -> None:
        try:
            stat = self._path.stat()
            stamp = (stat.st_mtime_ns, stat.st_size, stat.st_ino)
            if stamp != self._stamp:
                text = self._path.read_text(errors="replace")
                self._stamp = stamp  # an invalid file is logged once, not with every request
                self._grants = parse_tokens(text, self._path)
        except (OSError, ConfigError) as error:
            if first:
                raise ConfigError(
                    f"auth.tokens_file: {cause_of(error)}; `zonegw token create` creates the file"
                ) from error
            logger.error("the token file can't be read, its earlier tokens stay valid: %s", cause_of(error))


def digest(token: str) -> str:
    return hashlib.sha256(token.encode("utf-8", "surrogateescape")).hexdigest()


def parse_tokens(text: str, path: Path) -> dict[str, Grant]:
    """Grants by token digest. Raises ConfigError."""
    try:
        rows = json.loads(text)["tokens"]
        if len(rows) > TOKENS_MAX:
            raise ConfigError(f"{path} has more than {TOKENS_MAX} tokens")
        return {row["sha256"]: _grant(row) for row in rows}
    except (ValueError, KeyError, TypeError) as error:
        raise ConfigError(
            f"{path} is not a token file ({type(error).__name__}: {error}): create one with `zonegw token create`"
        ) from error


def _grant(row: dict[str, Any]) -> Grant:
    """The grant of one row. Raises KeyError, TypeError, ValueError."""
    roles = frozenset(row["roles"])
    for text in (row["sha256"], row["user"], row["project"], row.get("name", ""), *roles):
        if not isinstance(text, str) or len(text) > NAME_CHARS_MAX or "\x00" in text:
            raise ValueError(f"{text!r:.60} is not a string of at most {NAME_CHARS_MAX} characters")
        text.encode()  # raises a ValueError for what is not UTF-8
    if len(roles) > ROLES_MAX:
        raise ValueError(f"{row['user']} has more than {ROLES_MAX} roles")
    ends_s = row.get("ends_s", _ENDS_MAX_S)
    if not isinstance(ends_s, int) or not 0 <= ends_s <= _ENDS_MAX_S:
        raise ValueError(f"ends_s must be seconds since 1970, not {ends_s!r:.60}")
    return Grant(Identity(row["user"], row["project"], with_implied(roles)), ends_s)


def with_implied(roles: Iterable[str]) -> frozenset[str]:
    """The roles, with those that they imply in Keystone: an administrator is a manager, member and reader as well."""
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
    with _changed(path) as rows:
        rows.append(row | {key: value for key, value in (("name", name), ("ends_s", ends_s)) if value is not None})
    return token


def list_tokens(path: Path) -> list[dict[str, Any]]:
    """{"id", "name", "user", "project", "roles", "ends_s"} of each token. Raises ConfigError, OSError."""
    return [_listed(row) for row in _rows(path)]


def revoke_token(path: Path, which: str) -> dict[str, Any]:
    """Remove a token, given by its ID or itself, and return it as `list_tokens` does. Raises RuntimeError."""
    with _changed(path) as rows:
        found = [row for row in rows if which == row["sha256"][:ID_CHARS] or digest(which) == row["sha256"]]
        if not found:
            raise RuntimeError(f"{path} has no such token; `zonegw token list` shows the IDs")
        rows[:] = [row for row in rows if row["sha256"] != found[0]["sha256"]]
    return _listed(found[0])


def _listed(row: dict[str, Any]) -> dict[str, Any]:
    return {"id": row["sha256"][:ID_CHARS]} | {key: row.get(key) for key in _LISTED}


def _rows(path: Path) -> list[dict[str, Any]]:
    text = path.read_text(errors="replace")
    parse_tokens(text, path)
    return list(json.loads(text)["tokens"])


@contextmanager
def _changed(path: Path) -> Iterator[list[dict[str, Any]]]:
    """The rows of the file. It is replaced with them when the block ends."""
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
        os.fsync(directory)  # a revoked token must not come back after a power failure
    finally:
        os.close(directory)
