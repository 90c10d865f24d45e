"""Authorization by the role and access in the caller's certificate, with one table for routes and one for commands.

Every request passes `check_route`, and every command that it proposes passes `check_command`. A route or command that
is not in the tables is refused. The state machine decides which image data a gateway may refer to
(`raftreg.state.images.locations`), since the API does not decode the commands inside a session's operations.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Literal

from raftreg import errors
from raftreg.api.new_zones import not_added
from raftreg.console import page
from raftreg.credentials.certificates import Subject
from raftreg.model import access
from raftreg.model.restrictions import RestrictedZone
from raftreg.protocol import wire

Scope = Literal["yes", "own", "metadata"]
"""The extent of a role's right to a route or command.

`yes`: unrestricted. `own`: only for the caller's own gateway name, zone or invitation. `metadata`: only without
locations of image data.
"""
Rights = Mapping[str, Scope]
"""The roles that may use a route or command, each with its scope.

`client` stands for every client, and a name such as `client:read` for the clients with that access.
"""

_ALL: Rights = dict.fromkeys(("operator", "peer", "observer", "gateway", "client"), "yes")
_SERVERS: Rights = dict.fromkeys(("operator", "peer", "observer", "gateway"), "yes")
_READERS: Rights = {**_SERVERS, "client:read": "yes"}
_MONITORS: Rights = {**_SERVERS, "client:monitor": "yes"}
_STATUS: Rights = {**_READERS, **_MONITORS}
# Peers and observers hold the whole state on their disks.
_CLUSTER: Rights = {"operator": "yes", "peer": "yes"}
_RELAYS: Rights = {**_CLUSTER, "observer": "yes"}
_OPERATOR: Rights = {"operator": "yes"}
_AUDITORS: Rights = {"operator": "yes", "client:read": "yes"}
_JOINER: Rights = {"joiner": "own"}
_WRITERS: Rights = {"operator": "yes", "gateway": "own", "client:write": "metadata"}
_ALLOCATORS: Rights = {"operator": "yes", "gateway": "own", "client:ids": "yes"}
_GATEWAY: Rights = {"operator": "yes", "gateway": "own"}
# Gateways resend what a restore has lost. A revocation has the CA's signature, and a restriction can only get narrower.
_LOST_IN_RESTORE: Rights = {"operator": "yes", "gateway": "yes"}
_INTERNAL: Rights = {}
"""The empty rights of a command that only the leader itself may propose."""

_V1 = wire.PREFIX
ROUTES: Mapping[str, Rights] = {
    "GET /healthcheck": _ALL,
    "GET /livez": _ALL,
    "GET /readyz": _ALL,
    f"GET {_V1}/openapi.json": _ALL,
    f"GET {_V1}/revocations": _ALL,
    f"POST {_V1}/renewal": _ALL,
    "GET /metrics": _MONITORS,
    f"GET {_V1}/status": _STATUS,
    f"GET {_V1}/activity": _STATUS,
    f"GET {_V1}/voters": _STATUS,
    f"GET {_V1}/zones": _STATUS,
    f"GET {_V1}/zones/{{zone}}": _STATUS,
    **{f"GET {path}": _READERS for path in page.ROUTES},
    f"GET {_V1}/overview": _READERS,
    f"GET {_V1}/images": _READERS,
    f"GET {_V1}/images/{{image}}": _READERS,
    f"POST {_V1}/images/fates": _READERS,
    f"POST {_V1}/images/by-data": _READERS,
    f"GET {_V1}/changes": _READERS,
    f"GET {_V1}/bootstrap": _READERS,
    f"GET {_V1}/copy": _READERS,
    f"POST {_V1}/selection": _READERS,
    f"POST {_V1}/changes": _READERS,
    f"GET {_V1}/projects": _READERS,
    f"GET {_V1}/projects/{{project}}": _READERS,
    f"GET {_V1}/metadefs": _READERS,
    f"GET {_V1}/metadefs/{{namespace}}": _READERS,
    f"GET {_V1}/rules": _READERS,
    f"GET {_V1}/rules/{{rule}}/missing": _READERS,
    f"GET {_V1}/servers": _READERS,
    f"GET {_V1}/servers/{{server}}": _READERS,
    f"GET {_V1}/distribution": _READERS,
    f"GET {_V1}/directory": _READERS,
    f"POST {_V1}/images": _WRITERS,
    f"PATCH {_V1}/images/{{image}}": _WRITERS,
    f"DELETE {_V1}/images/{{image}}": _WRITERS,
    f"POST {_V1}/batch": _WRITERS,
    f"POST {_V1}/ids": _ALLOCATORS,
    f"PUT {_V1}/zones/{{zone}}": _GATEWAY,
    f"PUT {_V1}/zones/{{zone}}/gateways/{{gateway}}": _GATEWAY,
    f"POST {_V1}/zones/{{zone}}/heartbeat": _GATEWAY,
    f"GET {_V1}/zones/{{zone}}/heartbeat": _GATEWAY,
    f"POST {_V1}/zones/{{zone}}/deletions": _GATEWAY,
    f"POST {_V1}/zones/{{zone}}/standings": _GATEWAY,
    f"POST {_V1}/zones/{{zone}}/offers": _GATEWAY,
    f"GET {_V1}/zones/{{zone}}/kept": _GATEWAY,
    f"PUT {_V1}/zones/{{zone}}/doubts": _GATEWAY,
    f"POST {_V1}/zones/{{zone}}/drills": _GATEWAY,
    f"POST {_V1}/zones/{{zone}}/findings": _GATEWAY,
    f"PUT {_V1}/zones/{{zone}}/places": _GATEWAY,
    f"POST {_V1}/zones/{{zone}}/prefetched": _GATEWAY,
    f"PUT {_V1}/zones/{{zone}}/holdings": _GATEWAY,
    f"GET {_V1}/zones/{{zone}}/imports": _GATEWAY,
    f"POST {_V1}/zones/{{zone}}/imports": _GATEWAY,
    f"PUT {_V1}/metadefs/{{namespace}}": _GATEWAY,
    f"DELETE {_V1}/metadefs/{{namespace}}": _GATEWAY,
    f"POST {_V1}/blocks": _GATEWAY,
    f"POST {_V1}/blocks/seal": _GATEWAY,
    f"POST {_V1}/sessions": _GATEWAY,
    f"POST {_V1}/sessions/{{session}}/operations": _GATEWAY,
    f"GET {_V1}/images/{{image}}/history": _AUDITORS,
    f"GET {_V1}/archive/{{file}}": {**_CLUSTER, "observer": "yes"},
    f"POST {_V1}/heartbeats": _RELAYS,
    f"POST {_V1}/receipts": {**_RELAYS, "gateway": "yes"},
    f"GET {_V1}/blocks": _CLUSTER,
    f"GET {_V1}/sessions": _CLUSTER,
    f"GET {_V1}/sessions/{{session}}": _CLUSTER,
    f"GET {_V1}/digest": _CLUSTER,
    f"POST {_V1}/scrub": _CLUSTER,
    f"GET {_V1}/certificates": _OPERATOR,
    f"PUT {_V1}/projects/{{project}}": _OPERATOR,
    f"PUT {_V1}/rules/{{rule}}": _OPERATOR,
    f"DELETE {_V1}/rules/{{rule}}": _OPERATOR,
    f"POST {_V1}/forgotten-servers": _OPERATOR,
    f"GET {_V1}/zones/{{zone}}/retirement": _OPERATOR,
    f"POST {_V1}/zones/{{zone}}/retirement": _OPERATOR,
    f"PUT {_V1}/zones/{{zone}}/restriction": _OPERATOR,
    f"POST {_V1}/revocations": _LOST_IN_RESTORE,
    f"POST {_V1}/zones/{{zone}}/restriction/recovery": _LOST_IN_RESTORE,
    f"POST {_V1}/compact": _OPERATOR,
    f"POST {_V1}/leader/transfer": _OPERATOR,
    f"POST {_V1}/level/raise": _OPERATOR,
    f"PUT {_V1}/level/hold": _OPERATOR,
    f"POST {_V1}/level/schedule": {"peer": "yes"},
    f"POST {_V1}/voters": _OPERATOR,
    f"PUT {_V1}/joins/{{join}}": _OPERATOR,
    f"GET {_V1}/joins/{{join}}": _JOINER,
    f"PATCH {_V1}/voters/{{voter}}": _OPERATOR,
    f"DELETE {_V1}/voters/{{voter}}": _OPERATOR,
    f"POST {_V1}/voters/{{voter}}/promote": _OPERATOR,
}
RESTRICTED_ROUTES = {
    "GET /healthcheck",
    f"GET {_V1}/images/{{image}}",
    f"POST {_V1}/images/fates",
    f"POST {_V1}/images/by-data",
    f"GET {_V1}/changes",
    f"GET {_V1}/bootstrap",
    f"POST {_V1}/selection",
    f"GET {_V1}/projects/{{project}}",
    f"GET {_V1}/metadefs",
    f"GET {_V1}/metadefs/{{namespace}}",
    f"GET {_V1}/voters",
    f"GET {_V1}/revocations",
    f"POST {_V1}/revocations",
    f"POST {_V1}/renewal",
    f"POST {_V1}/receipts",
    f"GET {_V1}/directory",
    f"GET {_V1}/zones",
    f"PUT {_V1}/zones/{{zone}}",
    f"PUT {_V1}/zones/{{zone}}/gateways/{{gateway}}",
    f"POST {_V1}/zones/{{zone}}/heartbeat",
    f"GET {_V1}/zones/{{zone}}/heartbeat",
    f"POST {_V1}/zones/{{zone}}/deletions",
    f"POST {_V1}/zones/{{zone}}/standings",
    f"POST {_V1}/zones/{{zone}}/offers",
    f"GET {_V1}/zones/{{zone}}/kept",
    f"PUT {_V1}/zones/{{zone}}/doubts",
    f"POST {_V1}/zones/{{zone}}/drills",
    f"POST {_V1}/zones/{{zone}}/findings",
    f"PUT {_V1}/zones/{{zone}}/places",
    f"POST {_V1}/zones/{{zone}}/prefetched",
    f"PUT {_V1}/zones/{{zone}}/holdings",
    f"POST {_V1}/zones/{{zone}}/restriction/recovery",
    f"POST {_V1}/blocks",
    f"POST {_V1}/blocks/seal",
    f"POST {_V1}/sessions",
    f"POST {_V1}/sessions/{{session}}/operations",
}
"""The only routes for the gateways of a restricted zone. Their handlers filter by `Context.restricted_zone`, and apply
checks their commands (`raftreg.state.zone_rights`).
"""
NEW_ZONE_ROUTES = {
    "GET /healthcheck",
    f"GET {_V1}/revocations",
    f"POST {_V1}/revocations",
    f"POST {_V1}/renewal",
    f"POST {_V1}/receipts",
    f"PUT {_V1}/zones/{{zone}}",
    f"PUT {_V1}/zones/{{zone}}/gateways/{{gateway}}",
    f"POST {_V1}/sessions",
}
"""The only routes for the gateways of a zone that is not registered. `raftreg.api.new_zones` checks their commands."""

COMMANDS: Mapping[str, Rights] = {
    "create_image": _WRITERS,
    "update_image": _WRITERS,
    "delete_image": _WRITERS,
    "allocate_ids": _ALLOCATORS,
    "atomic": _WRITERS,
    "register_zone": _GATEWAY,
    "register_gateway": _GATEWAY,
    "heartbeat": _GATEWAY,  # not a command of the log: the leader keeps leases in memory
    "confirm_deletions": _GATEWAY,
    "offer_copy": _GATEWAY,
    "set_doubts": _GATEWAY,
    "record_drill": _GATEWAY,
    "report_servers": _GATEWAY,
    "set_places": _GATEWAY,
    "set_prefetched": _GATEWAY,
    "report_holdings": _GATEWAY,
    "import_image": _GATEWAY,
    "withdraw_import": _GATEWAY,
    "finish_import": _GATEWAY,
    "set_metadef": _GATEWAY,
    "open_session": _GATEWAY,
    "session_operation": _GATEWAY,
    "grant_block": _GATEWAY,
    "seal_blocks": _GATEWAY,
    "set_quota": _OPERATOR,
    "set_rule": _OPERATOR,
    "forget_servers": _OPERATOR,
    "retire_zone": _OPERATOR,
    "restrict_zone": _OPERATOR,
    "revoke_certificates": _LOST_IN_RESTORE,
    "recover_restriction": _LOST_IN_RESTORE,
    "compact_changes": _OPERATOR,
    "raise_level": _OPERATOR,
    "set_zone_lease": _INTERNAL,
    "apply_rules": _INTERNAL,
    "expire_keys": _INTERNAL,
    "begin_epoch": _INTERNAL,
    "add_archive_file": _INTERNAL,
    "archive_images": _INTERNAL,
    "expire_archive": _INTERNAL,
}

UNKNOWN = "unknown"
"""The route name of a request that matches no route."""
FORWARDED = ("gateway", "client")
"""The roles whose writes a peer forwards to the leader on their behalf.

Operators are redirected instead, so that a peer's certificate can't be used to act as an operator.
"""

_LOCATION_FIELDS = ("locations", "add_locations", "remove_locations")


def check_route(subject: Subject, route: str, path: Mapping[str, str]) -> None:
    """Check that the subject may use a route, and raise Forbidden if not.

    `route` has the form "METHOD /path/{name}", and `path` has the values of its placeholders.
    """
    if route == UNKNOWN:
        return  # the response will be 404 or 405
    scope = _scope(subject, ROUTES.get(route.replace("HEAD ", "GET ", 1), _INTERNAL), "this request")
    if scope == "own":
        _check_own(subject, path)


def check_restricted_route(zone: RestrictedZone, route: str) -> None:
    """Raise Forbidden if the route is closed to the gateways of restricted zones."""
    if route != UNKNOWN and route.replace("HEAD ", "GET ", 1) not in RESTRICTED_ROUTES:
        raise errors.Forbidden(zone.refusal(f"send {route}"))


def check_new_zone_route(zone: str, route: str) -> None:
    """Raise ZoneNotAdded if the route is closed to the gateways of a zone that is not registered."""
    if route != UNKNOWN and route.replace("HEAD ", "GET ", 1) not in NEW_ZONE_ROUTES:
        raise not_added(zone)


def reads_images(subject: Subject) -> bool:
    """Return whether the subject may learn of images and servers."""
    return _find_scope(subject, _READERS) is not None


def check_command(subject: Subject, command: Mapping[str, Any]) -> None:
    """Check that the subject may propose the command and any nested commands, and raise Forbidden if not."""
    scope = _scope(subject, COMMANDS.get(str(command.get("op")), _INTERNAL), f"{command.get('op')}"[:60])
    if scope == "own":
        _check_own(subject, command)
    elif scope == "metadata" and any(command.get(name) for name in _LOCATION_FIELDS):
        raise errors.Forbidden(f"{subject.role} {subject.name} may not set locations of image data: gateways do that")
    for inner in _inner(command):
        check_command(subject, inner)


def _inner(command: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    operations = command.get("operations")
    if isinstance(operations, list):
        yield from (operation for operation in operations if isinstance(operation, dict))


def _find_scope(subject: Subject, rights: Rights) -> Scope | None:
    for kind in subject.access:
        if scope := rights.get(access.ROLES[kind]):
            return scope
    return rights.get(subject.role)


def _scope(subject: Subject, rights: Rights, what: str) -> Scope:
    if scope := _find_scope(subject, rights):
        return scope
    kinds = [kind for kind, role in access.ROLES.items() if role in rights]
    if subject.role == "client" and kinds:
        raise errors.Forbidden(
            f"{what} needs the access {' or '.join(kinds)}, and {subject.key} has "
            f"{access.describe(subject.access)}: an operator grants it with `raftreg certificate add DIR "
            f"--client {subject.name} --replace --access {access.describe(subject.access | {kinds[0]})}`"
        )
    wanted = " or ".join(rights) or "none: only the leader itself does it"
    hint = "; the operator's is in the directory that `raftreg init` made" if "operator" in rights else ""
    raise errors.Forbidden(f"{what} needs a certificate of role {wanted}, not {subject.role}{hint}")


def _check_own(subject: Subject, named: Mapping[str, Any]) -> None:
    """Check that any gateway, zone or invitation in `named` is the subject's own, and raise Forbidden if not."""
    if named.get("join") not in (None, subject.name):
        raise errors.Forbidden("this token is for another invitation")
    if named.get("gateway") not in (None, subject.name):
        raise errors.Forbidden(f"gateway {subject.name} can't act for gateway {named['gateway']}"[:200])
    for field in ("zone", "home_zone"):
        if named.get(field) not in (None, subject.zone):
            raise errors.Forbidden(
                f"gateway {subject.name} belongs to zone {subject.zone}, not to {named[field]}"[:200]
            )


def table() -> str:
    """Return the rights to routes and commands as the Markdown table of SECURITY.md. Equal rights share a row."""
    roles = (*_SERVERS, *access.ROLES.values(), "joiner")
    lines = [f"| routes below `{_V1}`, and commands | {' | '.join(roles)} |", f"|---{'|---' * len(roles)}|"]
    together: dict[tuple[str, ...], list[str]] = {}
    for what, rights in (*ROUTES.items(), *COMMANDS.items()):
        scopes = tuple(rights.get(role) or rights.get(role.partition(":")[0], "-") for role in roles)
        together.setdefault(scopes, []).append(what.replace(f"{_V1}/", ""))
    for scopes, names in together.items():
        lines.append(f"| {', '.join(f'`{name}`' for name in names)} | {' | '.join(scopes)} |")
    return "\n".join(lines)
