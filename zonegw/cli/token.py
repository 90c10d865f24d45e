"""`zonegw token`: creates, lists and revokes static tokens for the Images API."""

import argparse
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from raftreg.service import handwritten_files, mistakes
from raftreg.service.causes import cause_of
from raftreg.service.known_time import DOWNTIME_MAX_S, format_date, known_time
from raftreg.service.printing import PlainTable
from raftreg.service.project_ids import assigned_id, respelled
from zonegw.cli.connection import (
    Commands,
    add_noun,
    add_verb,
    call_gateway,
    format_time,
    gateways_time,
    load_config,
    show,
)
from zonegw.errors import ConfigError
from zonegw.identity import static_tokens as auth

_DAY_S = 86_400
_DAYS_MAX = 36_500
# Keystone's standard roles. They have a meaning even if no rule names them.
_STANDARD_ROLES = auth.with_implied(["admin", "service"])
_EXAMPLES = """\
  zonegw token create --config zonegw.toml --user alice --project demo --role member
  zonegw token create --config zonegw.toml --user backup --project demo --name nightly --days 365
  zonegw token list --config zonegw.toml
  zonegw token revoke 3f2a9c01b7e4 --config zonegw.toml
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "token", summary, _EXAMPLES)
    create = add_verb(verbs, "create", "create a token and print it; the file keeps only its digest", _create)
    create.add_argument("--user", required=True, help="the user that the token identifies")
    create.add_argument("--project", required=True, help="project ID; with Keystone, `openstack project show` has it")
    create.add_argument("--exact", action="store_true", help="take the project ID literally, including capitals")
    create.add_argument(
        "--role", action="append", dest="roles", help="a role of the user; can be repeated; default: member"
    )
    create.add_argument("--name", help="a label that identifies the token in `zonegw token list`")
    create.add_argument("--days", type=_days, help="days until the token expires; default: valid until it is revoked")
    listing = add_verb(verbs, "list", "show the tokens with their IDs", _list)
    revoke = add_verb(
        verbs,
        "revoke",
        "revoke a token at all gateways of this zone",
        _revoke,
        description="Revoke a token at all gateways of this zone. Run it at any running gateway. The zone then refuses "
        "the token for ever, even if a tokens file has it. With --expired, or a --file that is not the gateway's, the "
        "command only changes that file.",
    )
    which = revoke.add_mutually_exclusive_group(required=True)
    which.add_argument("id", metavar="ID", nargs="?", help="an ID from `zonegw token list`, or the token itself")
    which.add_argument("--expired", action="store_true", help="remove all tokens that have expired by this clock")
    for verb in (create, listing, revoke):
        verb.add_argument("--file", type=Path, help="token file; default: auth.tokens_file of the configuration")


def _days(text: str) -> int:
    if not (text.isascii() and text.isdecimal() and 0 < int(text[:9]) <= _DAYS_MAX):
        raise argparse.ArgumentTypeError(f"{text!r} must be a whole number from 1 to {_DAYS_MAX}")
    return int(text)


def _file(arguments: argparse.Namespace) -> Path:
    path = arguments.file or load_config(arguments).auth.tokens_file
    if path is None:
        raise ConfigError("the configuration has no auth.tokens_file: name a file with --file")
    return Path(path)


def _read_clock(arguments: argparse.Namespace) -> tuple[float, str | None]:
    """Return the time by which the gateway checks tokens, and a message if this machine's clock seems far ahead."""
    with ExitStack() as stack:
        with suppress(ConfigError, OSError), mistakes.collected():  # with --file, the command needs no configuration
            stack.enter_context(gateways_time(load_config(arguments).data_dir))
        now_s = known_time.now_s()
        lead_s = known_time.lead_s()
    if lead_s > DOWNTIME_MAX_S:
        known = format_date(now_s - lead_s)
        return now_s, f"this machine's clock says {format_date(now_s)}, but the gateway last knew {known}"
    return now_s, None


def _end_s(arguments: argparse.Namespace) -> int:
    now_s, doubt = _read_clock(arguments)
    if doubt:
        with mistakes.printed("zonegw"):
            mistakes.warn(f"{doubt}. If the clock is wrong, the token lasts too long: set the clock, and replace it")
    return int(now_s + arguments.days * _DAY_S)


def _project(arguments: argparse.Namespace) -> str:
    """Return the project that --project means, given those of the existing tokens. Warns if it may be misspelt."""
    typed: str = arguments.project
    if arguments.exact or respelled(typed) is None:
        return typed
    file = _file(arguments)
    known = {token["project"] for token in auth.list_tokens(file)} if file.exists() else set()
    with mistakes.printed("zonegw"):
        return assigned_id("--project", typed, known)


def _create(arguments: argparse.Namespace) -> int:
    token = auth.create_token(
        _file(arguments),
        user=arguments.user,
        project=_project(arguments),
        roles=arguments.roles or ["member"],
        name=arguments.name,
        ends_s=_end_s(arguments) if arguments.days else None,
    )
    if arguments.roles:
        _warn_of_unknown_roles(arguments.roles, _known_roles(arguments))
    return show(arguments, {"id": auth.digest(token)[: auth.ID_CHARS], "token": token}, token)


def _known_roles(arguments: argparse.Namespace) -> frozenset[str]:
    """Return Keystone's standard roles, and the roles that the gateway's access rules and import settings name."""
    try:
        config = load_config(arguments)
    except (ConfigError, OSError):  # with --file, the command needs no configuration
        return _STANDARD_ROLES
    import_roles = {role.lower() for role in config.imports.inject_ignore_roles}
    return _STANDARD_ROLES | config.policy.named_roles() | config.protections.named_roles() | import_roles


def _warn_of_unknown_roles(written: list[str], known: frozenset[str]) -> None:
    with mistakes.collected():  # a gateway reads "a,b" as two roles, which needs no warning here
        roles = [role for item in written for role in handwritten_files.items_in("--role", item)]
    with mistakes.printed("zonegw"):
        for role in roles:
            if role.lower() not in known:
                advice = mistakes.advice(role, known)
                mistakes.warn(f"the token was created, but no policy rule names its role {role!r}; {advice}")


def _list(arguments: argparse.Namespace) -> int:
    tokens = auth.list_tokens(_file(arguments))
    revoked = _revoked_ids(arguments)
    table = PlainTable("id", "name", "user", "project", "roles", "ends")
    for token in tokens:
        ends = "never" if token["ends_s"] is None else format_time(token["ends_s"] * 1_000_000)
        token["revoked"] = token["id"] in revoked
        if token["revoked"]:
            ends = "revoked"
        table.add_row(token["id"], token["name"], token["user"], token["project"], ", ".join(token["roles"]), ends)
    return show(arguments, {"tokens": tokens}, table)


def _is_gateways_file(arguments: argparse.Namespace) -> bool:
    """Return whether the command works on the tokens file of the configured gateway."""
    if arguments.file is None:
        return True
    with suppress(ConfigError, OSError), mistakes.collected():  # with --file, the command needs no configuration
        configured = load_config(arguments).auth.tokens_file
        return configured is not None and configured.samefile(arguments.file)
    return False


def _revoked_ids(arguments: argparse.Namespace) -> set[str]:
    """Return the IDs of the tokens that the zone has revoked, or none if the gateway doesn't run."""
    if _is_gateways_file(arguments):
        with suppress(RuntimeError):
            return set(call_gateway(arguments, "GET", auth.REVOCATIONS_PATH)["ids"])
    return set()


def _revoke(arguments: argparse.Namespace) -> int:
    path = _file(arguments)
    if arguments.expired:
        now_s, doubt = _read_clock(arguments)
        if doubt:
            raise ConfigError(f"{doubt}: set the clock, or let the gateway reach the registry first")
        expired = auth.revoke_expired(path, now_s)
        return show(arguments, {"tokens": expired}, f"expired tokens removed from {path}: {len(expired)}")
    if _is_gateways_file(arguments):
        return _revoke_in_zone(arguments, path)
    token = auth.revoke_token(path, arguments.id)
    message = f"token {token['id']} of {token['user']} is removed from {path}. Deploy that file to the gateways."
    return show(arguments, token, message)


def _revoke_in_zone(arguments: argparse.Namespace, path: Path) -> int:
    """Remove a token from the gateway's file if that is possible, and record its revocation in the zone's database."""
    removed: dict[str, Any] | None = None
    notes = []
    try:
        removed = auth.revoke_token(path, arguments.id)
    except auth.UnknownToken:
        pass  # another gateway may have it
    except (OSError, ConfigError) as error:
        notes.append(f"{path} is unchanged ({cause_of(error)})")
    token = removed or {"id": auth.id_of(arguments.id)}
    name = f"token {token['id']} of {removed['user']}" if removed else f"token {token['id']}"
    try:
        states = call_gateway(arguments, "POST", auth.REVOCATIONS_PATH, id=token["id"])
    except RuntimeError as error:
        if removed is None:
            raise RuntimeError("; ".join([f"{name} may still work: {error}", *notes])) from None
        if load_config(arguments).group is not None:
            raise RuntimeError(
                f"{name} is removed from {path}, so this gateway refuses it. But the group has not confirmed the "
                f"revocation, and its other gateways may still accept the token: {error}. Repeat this command at a "
                "gateway that has a majority; until then, run it at each gateway"
            ) from None
        message = f"{name} is removed from {path}, but would work again if the file were restored: {error}"
        return show(arguments, token, message)
    unreachable = _check_confirmed(name, states["others"])
    if removed is None and "in_file" not in (states["here"], *states["others"].values()):
        raise auth.UnknownToken(
            f"the reachable gateways have no such token: it was revoked earlier, or the ID {token['id']} is wrong. The "
            "zone refuses that ID; `zonegw token list` shows the valid ones"
        )
    if unreachable:
        notes.append(
            f"unreachable: {', '.join(unreachable)}. Such a gateway refuses the token once it reaches the group; "
            "until then it can only serve stale reads"
        )
    message = f"{name} is revoked in this zone. Revoke it in each other zone that has it."
    return show(arguments, token | {"unreachable": unreachable}, message, *notes)


def _check_confirmed(name: str, others: dict[str, auth.TokenState]) -> list[str]:
    """Return the unreachable gateways. Raises RuntimeError if a gateway's release ignores the revocation."""
    if outdated := sorted(gateway for gateway, state in others.items() if state == "unsupported"):
        raise RuntimeError(
            f"{name} is revoked, but these gateways accept it until they are upgraded: {', '.join(outdated)}. Run "
            "this command at each of them"
        )
    return sorted(gateway for gateway, state in others.items() if state == "unreachable")
