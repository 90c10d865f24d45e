"""Requests about zones and their gateways: registration, heartbeats, sessions and ID blocks."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Literal, NotRequired, TypedDict, cast

import msgspec

from raftreg import errors
from raftreg.client.arguments import Consistency, PendingWrite
from raftreg.client.relays import Directory, directory_of, relayed
from raftreg.client.requests import Attempt, Document, Requests, new_key, path_of, query_of
from raftreg.client.results import PendingWriteResult
from raftreg.model.feature_levels import FEATURE_LEVEL
from raftreg.protocol import wire
from raftreg.protocol.zone_report import ZoneReport
from raftreg.state.schema import (
    Block,
    BlockGranted,
    BlocksSealed,
    Capability,
    RetirementReport,
    Session,
    SessionOpened,
    Zone,
    ZoneRestricted,
)


class BlockPage(TypedDict):
    """One page of ID blocks. Pass `next` as `after` to get the following page; it is None on the last page."""

    blocks: list[Block]
    next: int | None


class AppliedState(TypedDict):
    """The epoch, revision and staleness of the state at the peer that responded."""

    epoch: int
    revision: int
    staleness_s: float
    cluster_id: NotRequired[str]


class Lease(TypedDict):
    """The response to a heartbeat, which describes the zone's lease.

    `level` is the feature level in force. `state` is None if the peer's staleness is unknown. `zones` is the number of
    registered zones. `relay` is "follower" or "observer" if the leader did not respond itself. `time_us` is the
    registry's time. `receipt` is a voter's proof of its position (`raftreg.protocol.receipts`).
    """

    zone: str
    gateway: str
    live: bool
    lease_s: float
    level: int
    state: AppliedState | None
    zones: int
    relay: NotRequired[str]
    receipt: NotRequired[str]
    time_us: int


class ZoneRequests(Requests):
    """The methods of `Client` for zones, gateways and sessions."""

    async def zones(
        self, *, consistency: Consistency = "linearizable", max_staleness: float | None = None
    ) -> dict[str, Zone]:
        """Return all registered zones by name."""
        return await self._all("zones", consistency=consistency, max_staleness=max_staleness)

    async def directory(self, known: str | None = None) -> Directory:
        """Return the directory of zones: each zone's gateways, and whether the zone is retired.

        `known` is the digest of the caller's copy. If that is still current, the result's `zones` is None.
        """
        return directory_of(await self.request("GET", "directory", params={"known": known}))

    async def zone(self, zone: str) -> Zone:
        """Return a registered zone. Raises NotFound."""
        answer = await self.request("GET", path_of("zones", zone))
        found: Zone = answer["zone"]
        return found

    async def restrict_zone(self, zone: str, projects: list[str] | None, *, force: bool = False) -> ZoneRestricted:
        """Restrict a zone to these project IDs, or lift its restriction with None. For operators.

        Raises NotFound. `force` accepts unreachable gateways, if a leader of the previous release asks for that.
        """
        body = {"projects": projects, "force": force}
        return cast(
            ZoneRestricted, await self.request("PUT", path_of("zones", zone, "restriction"), body=body, safe=True)
        )

    async def recover_restriction(self, zone: str, projects: list[str]) -> None:
        """Narrow a zone's list of projects again, after a restore has lost it. For gateways. Raises Forbidden."""
        path = path_of("zones", zone, "restriction", "recovery")
        await self.request("POST", path, body={"projects": projects}, safe=True)

    async def retire_zone(self, zone: str, new_home: str, *, force: bool = False) -> Zone:
        """Take one step of a zone's retirement and return the zone. Repeat it until `retired.next_number` is None.

        The first step only marks the zone as retired, and changes no image. Raises ZoneLive unless `force`, NotFound,
        ZoneRetired. For operators.
        """
        body = {"new_home": new_home, "force": force}
        found: Zone = (await self.request("POST", path_of("zones", zone, "retirement"), body=body, safe=True))["zone"]
        return found

    async def retirement_report(self, zone: str, new_home: str, first: int = 1) -> RetirementReport:
        """Preview how retiring a zone would change one page of images, starting at number `first`. For operators."""
        params = {"new_home": new_home, "first": first}
        return cast("RetirementReport", await self.request("GET", path_of("zones", zone, "retirement"), params=params))

    async def register_zone(
        self,
        zone: str,
        *,
        endpoint: str | None = None,
        capabilities: Mapping[str, Capability] | None = None,
        projects: Sequence[str] | None = None,
        all_projects: bool = False,
        key: str | None = None,
    ) -> Zone:
        """Register a zone, or update the endpoint and capabilities of a registered zone if they are not None.

        Each new zone but the registry's first needs the IDs of its `projects`, or `all_projects`; otherwise this raises
        ZoneNotAdded. Only operators may pass either. If a registered zone has other projects, this raises Conflict.
        """
        body: Document = {"endpoint": endpoint, "capabilities": capabilities}
        if projects is not None:
            body["projects"] = projects
        if all_projects:
            body["all_projects"] = True
        replaces_nothing = endpoint is None and capabilities is None
        answer = await self.request("PUT", path_of("zones", zone), body=body, key=key, safe=replaces_nothing or None)
        found: Zone = answer["zone"]
        return found

    async def register_gateway(self, zone: str, gateway: str, endpoint: str) -> Zone:
        """Register a gateway with the URL at which the gateways of other zones reach it.

        It needs no idempotency key, since a gateway registers only itself. It thus works even while the registry
        refuses keys, because the gateway's clock is wrong or too many keys are stored.
        """
        path = path_of("zones", zone, "gateways", gateway)
        answer = await self.request("PUT", path, body={"endpoint": endpoint}, safe=True)
        found: Zone = answer["zone"]
        return found

    async def heartbeat(
        self,
        zone: str,
        gateway: str,
        *,
        level: int = FEATURE_LEVEL,
        deadline_s: float | None = None,
        report: ZoneReport | None = None,
        is_regular: bool = False,
        relay: bool = False,
    ) -> Lease:
        """Renew the zone's lease. `level` is the highest feature level that the gateway supports.

        Heartbeats with `is_regular` share a WebSocket, which stays open. With `relay`, a follower or observer responds
        if one can. Raises GatewayTooOld if the level in force is higher.
        """
        body = {"gateway": gateway, "level": level}
        response_headers = dict[str, str]()
        fields = msgspec.to_builtins(report)
        path = path_of("zones", zone, "heartbeat")
        if relay:
            began = time.monotonic()
            deadline_s = self._deadline_s if deadline_s is None else deadline_s
            attempt = Attempt(
                "POST",
                f"{wire.PREFIX}/{path}",
                query_of({**(fields or {}), "relay": True}),
                wire.pack(body),
                {**self.headers, "Content-Type": wire.MSGPACK},
                response_headers,
                wire.pack(body | {"report": fields, "relay": True}) if is_regular else None,
            )
            if (lease := await relayed(self, attempt, deadline_s)) is not None:
                return cast(Lease, lease | {"state": _state(response_headers)})
            deadline_s -= time.monotonic() - began
            if deadline_s <= 0:
                raise errors.Unreachable("no peer responded to the heartbeat in time")
        document = await self.request(
            "POST",
            path,
            params=fields,
            body=body,
            safe=True,
            deadline_s=deadline_s,
            answered=response_headers,
            message=wire.pack(body | {"report": fields}) if is_regular else None,
        )
        return cast(Lease, document | {"state": _state(response_headers)})

    async def open_session(
        self,
        *,
        gateway: str,
        zone: str,
        session: str,
        highest_sequence: int,
        acked_sequence: int,
        acked_hash: bytes,
        epoch: int = 0,
        epoch_began: int = 0,
        highest_number: int = 0,
    ) -> SessionOpened:
        """Open the session through which a gateway sends its pending writes, or return a known session's progress.

        `epoch` and `epoch_began` are copied from the previous result of this call, or are 0 without one.
        `highest_number` is the highest image number that the gateway knows.
        """
        body = {
            "gateway": gateway,
            "zone": zone,
            "session": session,
            "highest_sequence": highest_sequence,
            "acked_sequence": acked_sequence,
            "acked_hash": acked_hash,
            "epoch": epoch,
            "epoch_began": epoch_began,
            "highest_number": highest_number,
        }
        return cast(SessionOpened, await self.request("POST", "sessions", body=body, safe=True))

    async def sessions(self) -> dict[str, Session]:
        """Return the sessions in which gateways send their writes, by UUID, including fenced ones. For operators."""
        return await self._all("sessions")

    async def session(self, session: str) -> Session:
        """Return the gateway session with this UUID. Raises NotFound. For operators."""
        answer = await self.request("GET", path_of("sessions", session))
        found: Session = answer["session"]
        return found

    async def list_blocks(
        self, *, gateway: str | None = None, after: int | None = None, limit: int | None = None
    ) -> BlockPage:
        """Return a page of ID blocks. With the filter `gateway`, any page may be short. For operators."""
        params = {"gateway": gateway, "after": after, "limit": limit}
        return cast(BlockPage, await self.request("GET", "blocks", params=params))

    async def seal_blocks(self, gateway: str, session: str | None = None, *, key: str | None = None) -> BlocksSealed:
        """Seal the live ID blocks of a gateway's session, so that no further image gets a number from them.

        `session` defaults to the gateway's current session.
        """
        body = {"gateway": gateway, "session": session}
        return cast(BlocksSealed, await self.request("POST", "blocks/seal", body=body, key=key or new_key()))

    async def grant_block(
        self, *, gateway: str, session: str, size: int, token: int, key: str | None = None
    ) -> BlockGranted:
        """Grant an ID block to a session of a gateway."""
        body = {"gateway": gateway, "session": session, "size": size, "token": token}
        return cast(BlockGranted, await self.request("POST", "blocks", body=body, key=key or new_key()))

    async def session_operations(
        self,
        session: str,
        operations: Sequence[PendingWrite],
        *,
        gateway: str | None = None,
        deadline_s: float | None = None,
        images: Literal["outline", "whole"] | None = None,
    ) -> list[PendingWriteResult]:
        """Apply a gateway's pending writes in order, as operations of its session; return a result for each.

        An operation is {"sequence", "previous_hash", "payload"}. This is safe to repeat, since each sequence number is
        applied once.

        With `images`, a result describes the version that its operation produced, also in a retry: as the "whole"
        image, or as an "outline" without the fields that a gateway can derive.
        """
        body: Document = {"operations": list(operations)}
        if gateway is not None:
            body["gateway"] = gateway
        path = path_of("sessions", session, "operations")
        is_ahead = bool(operations and operations[0].get("ahead"))
        answer = await self.request(
            "POST", path, params={"images": images}, body=body, safe=True, deadline_s=deadline_s, is_ahead=is_ahead
        )
        results: list[PendingWriteResult] = answer["results"]
        return results


def _state(headers: Mapping[str, str]) -> AppliedState | None:
    """Return a peer's epoch, revision and staleness from its response headers, or None if the staleness is unknown."""
    staleness = headers.get(wire.HEADER_STALENESS)
    if staleness is None:
        return None
    epoch = int(headers[wire.HEADER_EPOCH])
    revision = int(headers[wire.HEADER_REVISION])
    # The header is rounded to milliseconds. The staleness may be too high, but not too low.
    state: AppliedState = {"epoch": epoch, "revision": revision, "staleness_s": float(staleness) + 0.0005}
    if wire.HEADER_CLUSTER in headers:
        state["cluster_id"] = headers[wire.HEADER_CLUSTER]
    return state
