"""A client of one gateway that reads and writes images as any of several callers, for `validators.access`."""

from __future__ import annotations

import asyncio
import hashlib
import re
import secrets
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from chaos import config
from chaos.checker.access_model import Access, Caller, after, expected
from chaos.checker.validators.access import ACCESS
from chaos.cluster.under_test import TENANTS
from chaos.cluster.wiring import ADMIN
from chaos.workloads.access_requests import FORBIDDEN, SERVER_RECORD, Route, Subject, data_of, fill
from chaos.workloads.image_set import number
from chaos.workloads.images_api import PATCH, ApiResponse, sized_octets
from chaos.workloads.recording import Values, ZoneClient, message_of
from chaos.workloads.workload import RunContext
from zonegw.identity.static_tokens import TOKEN_BYTES

ADMINISTRATOR = Caller(ADMIN, "admin")
MEMBERS = tuple(map(Caller, TENANTS))
WITHOUT_TOKEN = Caller(None, "missing")
WITH_UNKNOWN_TOKEN = Caller(None, "unknown")
_SUCCESSES = (200, 201, 202, 204, 206)
# Any other status, such as 429 or 503, says nothing about access.
_REFUSALS = (400, 401, 403, 404, 409)


@dataclass(eq=False)
class Target:
    """An image of the model, with all states that its writes may have produced, in order.

    It `is_frozen` once a request that may change it has no known outcome. A later write could overtake that request.
    """

    uuid: str
    home: str
    number: int | None = None
    states: list[Access] = field(default_factory=lambda: [Access()])
    is_frozen: bool = False

    @property
    def access(self) -> Access:
        return self.states[-1]

    @property
    def owner(self) -> str:
        """The image's last owner, also after its delete."""
        return next(state.owner for state in reversed(self.states) if state.exists)


class AccessClient(ZoneClient):
    """A client that sends each request with its caller's token. All share the connections, as behind a balancer.

    Its writes are for images whose home is this gateway, and do nothing once an image is frozen.
    """

    def __init__(self, site: RunContext, gateway: str, process: str, timeout_s: float = config.REQUEST_MAX_S) -> None:
        super().__init__(site.cluster, gateway, site.history, process, token="", timeout_s=timeout_s)
        self._cluster = site.cluster
        self.tokens = {caller: token for (place, caller), token in site.cluster.tokens.items() if place == gateway}
        self.tokens[ADMINISTRATOR] = site.cluster.wiring.admin_token(gateway)
        self.tokens[WITH_UNKNOWN_TOKEN] = secrets.token_hex(TOKEN_BYTES)

    def credentials(self, caller: Caller) -> dict[str, str]:
        return {} if caller == WITHOUT_TOKEN else {"X-Auth-Token": self.tokens[caller]}

    async def send(
        self, route: Route, target: Target, caller: Caller, member: str = TENANTS[0], *, final: bool = False
    ) -> Values | None:
        """Send a request and record it. Return the response's values, or None unless it is a success or a refusal."""
        if route.needs_number and target.number is None:
            return None
        subject = Subject(target.uuid, target.number, target.owner, caller, member, self._cluster.zone_of(target.home))
        asked: Values = {"uuid": target.uuid, "project": caller.project, "role": caller.role}
        asked |= {"route": route.name, "right": route.right}
        if "$member" in route.path:
            asked["member"] = member
        if route.right in ("list", "marker"):
            asked["filter"] = fill(route.filter, subject)
        if final:
            asked["final"] = True
        answered: Values = {}

        def parse(response: ApiResponse) -> Values:
            is_refusal = response.status in _REFUSALS
            answered.update(_refusal(response, subject) if is_refusal else route.parse(response, subject))
            return answered

        await self.record_request(
            ACCESS,
            asked,
            route.method,
            fill(route.path, subject),
            parse,
            good=(*_SUCCESSES, *_REFUSALS),
            promised=False,
            headers={**route.headers, **self.credentials(caller)},
            json=route.body,
        )
        return answered or None

    async def send_as_each(
        self, route: Route, target: Target, callers: Iterable[Caller], member: str = TENANTS[0]
    ) -> list[Values | None]:
        """Send the same request as several callers at once, in their order, and return the results of `send`.

        A FORBIDDEN route is sent only as those that lack its right in every state that this gateway may have. The image
        is frozen unless all are refused.
        """
        is_forbidden = route in FORBIDDEN
        if is_forbidden:
            callers = [caller for caller in callers if self._lacks_right(route, target, caller, member)]
        responses = await asyncio.gather(*(self.send(route, target, caller, member) for caller in callers))
        if is_forbidden and any(response is None or response["shown"] is not None for response in responses):
            target.is_frozen = True
        return responses

    def _lacks_right(self, route: Route, target: Target, caller: Caller, member: str) -> bool:
        is_known = self.gateway == target.home and not target.is_frozen
        states = [target.access] if is_known else target.states
        request = {"right": route.right, "member": member}
        return not caller.is_admin and all(expected(state, caller, request) is None for state in states)

    async def create(self, uuid: str, owner: str, visibility: str) -> Target:
        """Create an image whose name, tag and properties are its UUID. It is frozen unless that succeeded."""
        target = Target(uuid, self.gateway)
        body = {"id": uuid, "name": uuid, "tags": [uuid], "label": uuid, "owner": owner, "visibility": visibility}
        body |= {"disk_format": "raw", "container_format": "bare", SERVER_RECORD: uuid}
        caller = ADMINISTRATOR if visibility == "public" else Caller(owner)
        values = {"access": {"owner": owner, "visibility": visibility}}
        if response := await self._write(target, "create", values, "POST", "/v2/images", caller, json=body):
            target.number = number(response)["number"]
        return target

    async def upload(self, target: Target, *, as_import: bool = False) -> None:
        """Give the image its data. After an import, the caller must wait until the image is active."""
        data = data_of(target.uuid)
        path = f"/v2/images/{target.uuid}"
        values = {"sha512": hashlib.sha512(data).hexdigest(), "size": len(data)}
        if as_import:
            values["staged"] = True
        place = "stage" if as_import else "file"
        await self._write(target, "upload", values, "PUT", f"{path}/{place}", data=data, headers=sized_octets(data))
        if as_import:
            body = {"method": {"name": "glance-direct"}}
            await self._write(target, "upload", values, "POST", f"{path}/import", json=body)

    async def update(self, target: Target, attribute: str, value: str) -> None:
        """Change the image's `visibility`, `owner` or `status`."""
        values = {"set": {attribute: value}}
        path = f"/v2/images/{target.uuid}"
        if attribute == "status":
            action = "reactivate" if value == "active" else "deactivate"
            await self._write(target, "update", values, "POST", f"{path}/actions/{action}")
        else:
            caller = ADMINISTRATOR if attribute == "owner" or value == "public" else None
            body = [{"op": "replace", "path": f"/{attribute}", "value": value}]
            await self._write(target, "update", values, "PATCH", path, caller, json=body, headers=PATCH)

    async def share(self, target: Target, project: str) -> None:
        path = f"/v2/images/{target.uuid}/members"
        await self._write(target, "share", {"tenant": project}, "POST", path, json={"member": project})

    async def set_member_status(self, target: Target, project: str, status: str) -> None:
        path = f"/v2/images/{target.uuid}/members/{project}"
        values = {"tenant": project, "status": status}
        await self._write(target, "share", values, "PUT", path, Caller(project), json={"status": status})

    async def unshare(self, target: Target, project: str, *, in_v1: bool = False) -> None:
        """Remove a member. With `in_v1`, that is done by replacing the list of members, if the image has a number."""
        values = {"tenant": project}
        if in_v1 and target.number is not None:
            body = {"memberships": [{"member_id": other} for other in target.access.members if other != project]}
            await self._write(target, "unshare", values, "PUT", f"/v1/images/{target.number}/members", json=body)
        else:
            await self._write(target, "unshare", values, "DELETE", f"/v2/images/{target.uuid}/members/{project}")

    async def delete(self, target: Target) -> None:
        await self._write(target, "delete", {}, "DELETE", f"/v2/images/{target.uuid}")

    async def _write(
        self,
        target: Target,
        kind: str,
        values: Values,
        method: str,
        path: str,
        caller: Caller | None = None,
        **options: Any,
    ) -> ApiResponse | None:
        """Send a write as `caller`, by default the image's owner. Freeze the image unless that is acknowledged."""
        if target.is_frozen:
            return None
        options["headers"] = options.get("headers", {}) | self.credentials(caller or Caller(target.access.owner))
        target.states.append(after(target.access, kind, values))
        parse = number if kind == "create" else lambda _: {}
        asked = {"uuid": target.uuid, **values}
        response = await self.record_request(kind, asked, method, path, parse, good=_SUCCESSES, **options)
        target.is_frozen = response is None
        return response


def _refusal(response: ApiResponse, subject: Subject) -> Values:
    """Return the history's values for a refusal, with a message that doesn't depend on the image's ID.

    They lack the revision, because a gateway of a group may refuse a caller before it has caught up.
    """
    text = message_of(response).removeprefix(str(response.status))
    message = re.sub(rf"\b{subject.number}\b", "NUMBER", text.replace(subject.uuid, "UUID"))
    return {"shown": None, "refusal": f"{response.status}{message}", "revision": None}
