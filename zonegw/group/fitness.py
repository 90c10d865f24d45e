"""Transfers leadership from a gateway whose uplink or data store fails to a gateway at which it works.

The leader and the candidates run the same probes at the same time. A candidate's faults must be a proper subset of the
leader's, several times in a row. So leadership stays where it is when the whole zone is partitioned or a shared data
store is down, and each transfer leaves the leader with fewer faults.
"""

import asyncio
import logging
import os
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec
from aiohttp import web

from raftreg.raft.clock import now
from raftreg.service.logs import STATE_CHANGE
from raftreg.service.workers import Worker
from raftreg.wan.idle_timeout import IdleTimeout
from zonegw.blobs.stores import OwnStores
from zonegw.config.limits import Limits
from zonegw.errors import GatewayError, RegistryAway, RegistryRefused
from zonegw.group.peers import PeerAway, Peers
from zonegw.group.replica import Replica
from zonegw.group.roles import Roles
from zonegw.stores.filesystem import FilesystemStore

logger = logging.getLogger(__name__)

FITNESS_PATH = "/fitness"
_UPLINK = "the uplink"
# Several rounds must agree: a recovered link, or an election in the registry, reaches the gateways at slightly
# different times.
_ROUNDS = 3
_ROUND_PAUSE_S = 0.5
# A gateway that has resigned because of its faults is no candidate for this time. That bounds transfers under flapping
# faults.
_REST_S = 60.0
# If the leader's event loop stalls for longer than this during a probe, a failure of the probe is ignored.
_STALLED_MAX_S = 0.25


class _Report(msgspec.Struct):
    faults: set[str]
    has_slow_disk: bool
    rests: bool


class Fitness:
    """The monitor that moves leadership away from a gateway whose uplink or data stores fail.

    Every gateway calls `run`, and serves its probe results to the others through `routes`.
    """

    def __init__(self, replica: Replica, roles: Roles, peers: Peers, stores: OwnStores, limits: Limits) -> None:
        self._replica = replica
        self._roles = roles
        self._peers = peers
        self._stores = stores
        self._limits = limits
        self._rests_until = float("-inf")

    def routes(self) -> list[web.RouteDef]:
        return [web.get(FITNESS_PATH, self._serve_report)]

    async def _serve_report(self, _request: web.Request) -> web.Response:
        report = _Report(await self._faults(), self._replica.succession.has_slow_disk, now() < self._rests_until)
        return web.Response(body=msgspec.json.encode(report))

    def worker(self) -> Worker:
        """Return the worker that checks periodically whether a healthier gateway should lead."""
        return Worker(self.examine, self._limits.store_probe_keep_s, waits_first=True)

    async def examine(self) -> None:
        """Transfer leadership if this gateway leads and another is healthier: it fails fewer probes, and no different
        ones.
        """
        role = self._roles.current
        faults = set[str]()
        candidates = list(filter(self._replica.can_lead, self._peers.linked()))
        storage = self._replica.raft.storage_reports
        if storage.own is None:  # a gateway with a full disk would transfer leadership back
            candidates = [name for name in candidates if name not in storage.of_others()]
        if not (role.leads and candidates):
            return
        if role.uplink.up and not await self._faults():
            return
        for _ in range(_ROUNDS):
            faults, candidate_faults = await asyncio.gather(
                self._faults(), asyncio.gather(*map(self._faults_at, candidates))
            )
            by_candidate = zip(candidates, candidate_faults, strict=True)
            better = {name: len(theirs) for name, theirs in by_candidate if theirs is not None and theirs < faults}
            candidates = sorted(better, key=better.__getitem__)
            if not candidates or self._roles.current is not role:
                return
            await asyncio.sleep(_ROUND_PAUSE_S)
        fault_names = " and ".join(sorted(faults))
        logger.warning(
            "this leader can't use %s; transferring leadership to %s", fault_names, candidates[0], extra=STATE_CHANGE
        )
        try:
            await self._roles.transfer_leadership(candidates[0])
            self._rests_until = now() + _REST_S
            self._replica.raft.slowness.record_resignation()
        except GatewayError as error:
            logger.warning("leadership was not transferred: %s", error)

    async def _faults_at(self, name: str) -> set[str] | None:
        """Fetch the failed probes of the gateway `name`, or None if it is no candidate for leadership.

        It is no candidate if it is unreachable, has resigned recently, or has a slow disk while this gateway
        doesn't.
        """
        max_s = self._limits.file_call_max_s + self._limits.uplink_deadline_s
        try:
            response = await self._peers.request(name, "GET", FITNESS_PATH, max_s=max_s)
        except PeerAway:
            return None
        if response.status != 200:
            return None
        report = msgspec.json.decode(response.body, type=_Report)
        would_hand_back = report.has_slow_disk and not self._replica.succession.has_slow_disk
        return None if report.rests or would_hand_back else report.faults

    # Probes.

    async def _faults(self) -> set[str]:
        """Probe this gateway's uplink and data stores, and return the names of those that fail."""
        probes = {
            _UPLINK: self._unless_busy(self._reaches_registry),
            **{f"the data store {store.name}": _is_writable(store) for store in self._stores.files()},
            **{f"the data store {store.name}": self._unless_busy(store.reachable) for store in self._stores.remote()},
        }
        results = await asyncio.gather(*probes.values())
        return {name for name, works in zip(probes, results, strict=True) if not works}

    async def _unless_busy(self, probe: Callable[[], Awaitable[bool]]) -> bool:
        """Run the probe, but count a failure as success if this gateway leads and its event loop stalled meanwhile.

        A probe with a short timeout also fails at a leader that is merely busy, which is no reason to transfer
        leadership.
        """
        stalls = self._replica.raft.stalls
        before_s = stalls.total_s
        return await probe() or (self._roles.current.leads and stalls.total_s - before_s > _STALLED_MAX_S)

    async def _reaches_registry(self) -> bool:
        role = self._roles.current
        if role.leads and role.uplink.up:
            return True
        try:
            async with IdleTimeout(partial(role.uplink.paths.extend_deadline, self._limits.uplink_deadline_s)):
                await role.uplink.check_reachable()
        except (RegistryAway, RegistryRefused, TimeoutError):
            return False
        return True


async def _is_writable(store: FilesystemStore) -> bool:
    if store.is_absent or store.describe_problem() or store.disk.describe_problem():
        return False
    try:
        await store.disk.call(partial(_write_to, store.directory / "incoming"))
    except (OSError, GatewayError):
        return False
    return True


def _write_to(directory: Path) -> None:
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        file.write(b"probe")
        os.fsync(file.fileno())
