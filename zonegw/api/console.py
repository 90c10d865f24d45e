"""The routes that the web console needs besides the Images API: its page, the zone's state, and parked writes.

The page reads images from the Images API itself, so the caller's rights apply to them without further code.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from aiohttp import web

from raftreg.console.page import Page
from raftreg.listeners import time_slices
from raftreg.listeners.request_log import note
from zonegw.access import server_records
from zonegw.api.context import identity, json_body, json_response
from zonegw.config.gateway import Config
from zonegw.errors import BadRequest
from zonegw.images.query import parse_whole_number
from zonegw.records import Image, ParkedRow

OVERVIEW_PATH = "/zonegw/v1/overview"
_PARKED_PATH = "/zonegw/v1/parked"
ONE_PARKED_PATH = _PARKED_PATH + "/{position}"
_RULE = "operate_zone"
PARKED_ROWS_MAX = 100
# Limits for the summary of a parked write: enough to recognize it. Its review has the whole write.
_CHANGED_MAX = 8
_VALUE_CHARS_MAX = 40

_MayRead = Callable[[str], bool]


class State(Protocol):
    """The part of the gateway's status that the console shows."""

    @property
    def state(self) -> str: ...

    def staleness_s(self) -> float | None: ...

    def document(self) -> dict[str, Any]: ...


class Parked(Protocol):
    """The operations on parked writes that the console offers."""

    def list_after(self, after: int, rows: int) -> list[ParkedRow]: ...

    def compare(self, row: ParkedRow, may_read: _MayRead) -> tuple[Image | None, Mapping[str, Any]]: ...

    async def review(self, position: int, may_read: _MayRead) -> Mapping[str, Any]: ...

    def outcome(self, first: int, last: int) -> Mapping[str, Any]: ...

    async def retry(self, position: int, *, new_uuid: bool, digest: str | None) -> dict[str, Any]: ...

    async def discard(self, position: int, *, confirmed: bool, digest: str | None) -> dict[str, Any]: ...


@dataclass(slots=True)
class Console:
    """Handlers of the console's page and zone overview. Every gateway serves them locally, even if its group has no
    quorum.
    """

    config: Config
    status: State

    def routes(self) -> list[web.RouteDef]:
        return [*Page("gateway").routes(), web.get(OVERVIEW_PATH, self.overview, allow_head=False)]

    async def overview(self, request: web.Request) -> web.Response:
        """Respond with the zone's state and the caller's identity.

        Only operators get the full status. Tenants get the state and staleness, which every response has in its headers
        anyway.
        """
        who = identity(request)
        status = self.status
        return json_response(
            {
                "zone": self.config.zone,
                "state": status.state,
                "staleness_s": status.staleness_s(),
                "user": who.user,
                "project": who.project,
                "status": status.document() if self.config.policy.allows(_RULE, who) else None,
            }
        )


@dataclass(slots=True)
class ParkedApi:
    """Handlers with which the console lists, reviews, retries and discards parked writes."""

    parked: Parked
    config: Config

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get(_PARKED_PATH, self.list, allow_head=False),
            web.get(ONE_PARKED_PATH, self.review, allow_head=False),
            web.get(ONE_PARKED_PATH + "/outcome", self.outcome, allow_head=False),
            web.post(ONE_PARKED_PATH + "/retry", self.retry),
            web.post(ONE_PARKED_PATH + "/discard", self.discard),
        ]

    def _authorize(self, request: web.Request) -> _MayRead:
        """Raise Forbidden unless the caller operates the zone. Return the test of which properties it may read."""
        who = identity(request)
        self.config.policy.require(_RULE, who)

        def may_read(name: str) -> bool:
            is_private = server_records.is_recorded(name) and not who.is_admin
            return not is_private and self.config.protections.allows("read", who, name)

        return may_read

    async def list(self, request: web.Request) -> web.Response:
        may_read = self._authorize(request)
        after = parse_whole_number("after", request.query.get("after", "0"))
        requested = parse_whole_number("limit", request.query.get("limit", str(PARKED_ROWS_MAX)))
        limit = max(1, min(requested, PARKED_ROWS_MAX))
        rows = self.parked.list_after(after, limit + 1)
        following = rows[limit - 1]["write"]["position"] if len(rows) > limit else None
        summaries = await time_slices.apply(lambda row: self._summary(row, may_read), rows[:limit])
        return json_response({"parked": summaries, "next": following})

    def _summary(self, row: ParkedRow, may_read: _MayRead) -> dict[str, Any]:
        write = row["write"]
        reason = row["reason"]
        command: Any = write["command"]
        changed = [*(_format_change(*pair) for pair in command.get("set", {}).items()), *command.get("unset", ())]
        if command.get("add_locations") or command.get("remove_locations"):
            changed.append("data")
        if command.get("set_members") or command.get("remove_members"):
            changed.append("members")
        image, shown = self.parked.compare(row, may_read)
        conflicts_first = sorted(shown["changes"], key=lambda change: not change["is_conflict"])
        return {
            "position": write["position"],
            "uuid": write["uuid"],
            "op": command["op"],
            "name": None if image is None else image["name"],
            "owner": None if image is None else image["owner"],
            "author": shown["author"],
            "changes": conflicts_first[:_CHANGED_MAX],
            "changed": changed[:_CHANGED_MAX],
            "user": (command.get("actor") or {}).get("user"),
            "reason": {"code": reason["code"], "message": reason["message"]},
            "behind": row["behind"],
            "parked_us": row["parked_us"],
        }

    async def review(self, request: web.Request) -> web.Response:
        may_read = self._authorize(request)
        return json_response(await self.parked.review(_position(request), may_read))

    async def outcome(self, request: web.Request) -> web.Response:
        self._authorize(request)
        first = _position(request)
        last = parse_whole_number("last", request.query.get("last", str(first)))
        return json_response(self.parked.outcome(first, last))

    async def retry(self, request: web.Request) -> web.Response:
        position, new_uuid, digest = await self._parse_decision(request, "new_uuid")
        return _decision_response(request, await self.parked.retry(position, new_uuid=new_uuid, digest=digest))

    async def discard(self, request: web.Request) -> web.Response:
        position, confirmed, digest = await self._parse_decision(request, "yes")
        return _decision_response(request, await self.parked.discard(position, confirmed=confirmed, digest=digest))

    async def _parse_decision(self, request: web.Request, option: str) -> tuple[int, bool, str | None]:
        """Authorize a retry or discard request. Return the parked write's position, and from the body the boolean
        `option` and the digest. Raises Forbidden, BadRequest.
        """
        self._authorize(request)
        position = _position(request)
        body = await json_body(request, self.config.limits)
        types = {option: bool, "digest": str}
        if not isinstance(body, dict) or any(type(value) is not types.get(name) for name, value in body.items()):
            raise BadRequest(f'the body must be an object with at most the boolean "{option}" and the string "digest"')
        return position, body.get(option, False), body.get("digest")


def _position(request: web.Request) -> int:
    return parse_whole_number("position", request.match_info["position"])


def _format_change(name: str, value: object) -> str:
    """Format a changed attribute as `name = value` for the summary of a parked write.

    A property is shown without its value, which may be protected even from administrators.
    """
    return name if name.startswith("properties.") else f"{name} = {value!s:.{_VALUE_CHARS_MAX}}"


def _decision_response(request: web.Request, result: dict[str, Any]) -> web.Response:
    note(request, image=result["uuid"])
    return json_response(result)
