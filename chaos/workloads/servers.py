"""The servers workload: backs up servers as Nova does with `--rotate 1`, under replication rules that change. At the
end, it destroys their zone and restores them in another.

The last zone is their home, and the first one the target of the rules. A cluster with one zone has no servers.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import Any, ClassVar

import msgspec

from chaos import config
from chaos.checker.validators.servers import BURN, BY_UUID, DISKS, GIVE_UP, PLAN, REPORT, RESTORE, SET_RULE, UNDELETED
from chaos.cluster.groups import disks
from chaos.cluster.state_file import ClusterError
from chaos.cluster.wiring import PROJECT
from chaos.workloads.backup import RETRIED_LATER
from chaos.workloads.backup_job import BackupRequests, backup_data
from chaos.workloads.data import wait_readable
from chaos.workloads.images_api import PATCH, RETRY_PAUSE_S, ImagesApi
from chaos.workloads.recording import RegistryClient, Values, ZoneClient
from chaos.workloads.workload import RunContext, Workload, new_uuid
from raftreg import errors
from raftreg.state.schema import Rule
from zonegw.servers.jobs import Outcome
from zonegw.servers.model.backups import Backup, by_server
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.point_selection import choose_point

# The retention period: longer than a fault, but short enough to expire during a run.
KEEP_S = 8
# The retention periods that a server's rule may have; None: the rule is deleted.
_WITHOUT_RETENTION = (0,)
_WITH_RETENTION = (KEEP_S,)
_CHANGING = (KEEP_S, 0, None)
_RULES = (_WITHOUT_RETENTION, _WITH_RETENTION, _CHANGING)
# What a server does before its zone is lost. _UNCOPIED rotates while no data can be copied. _CUT_OFF rotates while its
# zone is also partitioned from the registry. _SHORT_LIVED stays safe; only this kind is ever given up (all its backups
# are deleted) and replaced by a new server.
_UNCOPIED = "uncopied"
_CUT_OFF = "cut-off"
_SHORT_LIVED = "short-lived"
_ENDS = (_UNCOPIED, _CUT_OFF, _SHORT_LIVED)
_ROTATIONS_CUT_OFF = 3
# Some backups are rotated before their copy is made, and several during one fault.
_PAUSE_MAX_S = 1.5
_SAMPLE_S = 0.25
_PROPERTIES = ("image_type", "backup_type", "instance_uuid")


@dataclass
class _Observations:
    """The workload's observations of the registry's server report and of the target zone's disks.

    `backups` maps the SHA-512 of uploaded data to the backup's UUID. `ever_safe` has, by server, the backups with which
    it was reported safe, and `ever_newest` those that any report listed as a server's newest. `copies` (each server's
    recovery point) and `on_disks` are from the latest samples.
    """

    backups: dict[str, str] = field(default_factory=dict)
    ever_safe: dict[str, set[str]] = field(default_factory=dict)
    ever_newest: set[str] = field(default_factory=set)
    copies: dict[str, str] = field(default_factory=dict)
    on_disks: set[str] = field(default_factory=set)


class _Server:
    """A client that backs up one server at a time, under a replication rule that has the client's name.

    `id` is the current server, and `backups` are its undeleted backups, the oldest first.
    """

    def __init__(
        self, site: RunContext, seen: _Observations, name: str, retentions: Sequence[int | None], end: str
    ) -> None:
        self._site = site
        self._seen = seen
        self._name = name
        self._retentions = retentions
        self.end = end
        self._target = site.cluster.gateways[0]
        self._home = site.cluster.gateways[-1]
        self._chance = site.chance(name)
        self.id = new_uuid(self._chance)
        self.backups = list[str]()
        self.given_up: dict[str, str] = {}  # the last backup by server

    @property
    def is_safe(self) -> bool:
        return not self._seen.ever_safe.get(self.id, set()).isdisjoint(self.backups[-1:])

    async def live(self) -> None:
        while await self._site.pace():
            await self.back_up()
            await asyncio.sleep(self._chance.uniform(0, _PAUSE_MAX_S))
            drawn = self._chance.random()
            if drawn < 0.1:
                await self._fail_to_back_up()
            elif drawn < 0.4:
                await self._tamper()
            elif drawn < 0.6 and len(self._retentions) > 1:
                await self.set_rule(self._chance.choice(self._retentions))
            elif drawn > 0.8 and self.end == _SHORT_LIVED:
                await self.give_up()

    async def protect(self) -> None:
        await self.set_rule(self._retentions[0])

    async def set_rule(self, keep_s: int | None) -> None:
        """Set the server's replication rule with this retention period, or delete the rule for None.

        Retries while the registry is unavailable. All attempts share an idempotency key, so none can undo a later
        change.
        """
        cluster = self._site.cluster
        history = self._site.history
        rule: Rule = {
            "properties": {"image_type": "backup", "backup_type": self._name},
            "keep_s": keep_s or 0,
            "from_zones": [cluster.zone_of(self._home)],
            "to_zones": [cluster.zone_of(self._target)],
        }
        operation = history.invoke(self._name, SET_RULE, rule=self._name, keep_s=keep_s or 0)
        key = new_uuid(self._chance)
        async with self._site.client() as registry:
            while True:
                try:
                    with contextlib.suppress(errors.NotFound):
                        await registry.set_rule(self._name, None if keep_s is None else rule, key=key)
                except (errors.Unavailable, errors.Indefinite, errors.StorageFull, errors.TooManyRequests):
                    await asyncio.sleep(RETRY_PAUSE_S)
                else:
                    return history.ok(operation)

    async def back_up(self) -> None:
        """Create and upload a backup as Nova does, and then delete all of the server's backups but the newest.

        That includes backups that Nova's rotation would miss, because they have lost a property.
        """
        async with self._at_home() as nova:
            backup = await self._create(nova)
            data = backup_data(self._chance)
            self._seen.backups[hashlib.sha512(data).hexdigest()] = backup
            await nova.upload(self._name, backup, data)
            self.backups.append(backup)
            newest, *_ = await nova.newest_first(**self._properties())
            for other in self.backups:
                if other != newest:
                    await nova.delete(self._name, other, headers={"X-Auth-Token": self._any_token(self._home)})
            self.backups = [newest]

    async def _fail_to_back_up(self) -> None:
        """Imitate a failed backup: as Nova does, delete the new image and don't rotate."""
        async with self._at_home() as nova:
            await nova.delete(self._name, await self._create(nova))

    async def _tamper(self) -> None:
        """Make one random attempt, in either zone, to undermine the protection of the newest backup.

        The attempt deletes the backup's copy, removes a property, or copies the backup without a rule.
        """
        cluster = self._site.cluster
        chance = self._chance
        backup = self.backups[-1]
        store = cluster.zone_of(self._target)
        image = f"/v2/images/{backup}"
        patch = json.dumps([{"op": "remove", "path": f"/{chance.choice(_PROPERTIES)}"}])
        copy = {"method": {"name": "copy-image"}, "stores": [store]}
        attempts: list[tuple[str, str, str, Values]] = [
            ("stores-delete", "DELETE", f"/v2/stores/{store}/{backup}", {}),
            ("strip", "PATCH", image, {"data": patch, "headers": PATCH}),
            ("copy-image", "POST", f"{image}/import", {"json": copy}),
        ]
        kind, method, path, options = chance.choice(attempts)
        gateway = chance.choice((self._home, self._target))
        async with ZoneClient(cluster, gateway, self._site.history, self._name, token=self._any_token(gateway)) as zone:
            await zone.record_request(kind, {"uuid": backup}, method, path, good=(200, 202, 204), **options)

    async def give_up(self) -> None:
        """Delete all the server's backups, after trying to shorten their retention period, and switch to a new
        server.
        """
        history = self._site.history
        await self._tamper()
        if len(self._retentions) > 1:
            await self.set_rule(self._chance.choice((0, None)))
        history.ok(history.invoke(self._name, GIVE_UP, server=self.id))
        async with self._at_home() as nova:
            for backup in self.backups:
                await nova.delete(self._name, backup, headers={"X-Auth-Token": self._any_token(self._home)})
        self.given_up[self.id] = self.backups[-1]
        self.id = new_uuid(self._chance)
        self.backups = []
        if len(self._retentions) > 1:
            await self.protect()

    async def restore(self, planned: dict[str, str]) -> None:
        """Download the backup that the restore planner chose, as its owner in the target zone.

        If the backup was deleted, also undelete it as the operator and download it again.
        """
        cluster = self._site.cluster
        backup = planned.get(self.id)
        if backup is None:
            return
        await self._read(backup, BY_UUID, backup)
        if backup not in self.backups:
            output = await asyncio.to_thread(cluster.zonegw, self._target, "data", "undelete", backup, "--json")
            await self._read(backup, UNDELETED, json.loads(output)["image"])

    async def _read(self, backup: str, way: str, image: str) -> None:
        history = self._site.history
        operation = history.invoke(self._name, RESTORE, server=self.id, backup=backup, way=way)
        async with ZoneClient(self._site.cluster, self._target, history, self._name) as zone:
            await wait_readable(zone, image)
            history.ok(operation, sha512=(await zone.download(image))[0])

    async def _create(self, nova: BackupRequests) -> str:
        backup = new_uuid(self._chance)
        await nova.create(
            self._name, backup, {"name": self._name, **self._properties()}, server=self.id, rule=self._name
        )
        return backup

    def _properties(self) -> dict[str, str]:
        return dict(zip(_PROPERTIES, ("backup", self._name, self.id), strict=True))

    @contextlib.asynccontextmanager
    async def _at_home(self) -> AsyncIterator[BackupRequests]:
        cluster = self._site.cluster
        async with ImagesApi(cluster.zones[cluster.zone_of(self._home)]) as api:
            yield BackupRequests(api, self._home, self._site.history, RETRIED_LATER)

    def _any_token(self, gateway: str) -> str:
        wiring = self._site.cluster.wiring
        return self._chance.choice((wiring.token, wiring.admin_token))(gateway)


class Servers(Workload):
    name: ClassVar[str] = "servers"

    def __init__(self) -> None:
        self._seen = _Observations()
        self._servers: list[_Server] = []

    async def prepare(self, site: RunContext) -> None:
        if len(site.cluster.gateways) > 1:
            kinds = enumerate(product(_RULES, _ENDS))
            self._servers = [_Server(site, self._seen, f"server-{number}", *kind) for number, kind in kinds]
        await _run_all(server.protect() for server in self._servers)

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        return [self._live(site)] if self._servers else []

    async def _live(self, site: RunContext) -> None:
        async with self._sampled(site):
            await _run_all(server.live() for server in self._servers)

    async def finish(self, site: RunContext) -> None:
        """Test the removal of copies: replicate a backup of every server, delete all backups of some servers, and wait
        until the target zone has removed their copies.
        """
        if not self._servers:
            return
        seen = self._seen
        short_lived = self._with_end(_SHORT_LIVED)
        async with self._sampled(site):
            await self._make_safe(self._servers)
            await _run_all(server.give_up() for server in short_lived)
            await self._make_safe(short_lived)
            ended = {server_id: last for server in short_lived for server_id, last in server.given_up.items()}
            # If the registry never had a server's last backup, it can't tell its delete from a loss. An operator can.
            async with site.cluster.client(config.RECOVERY_MAX_S) as registry:
                for server_id in (
                    server_id
                    for server_id in ended.keys() & seen.copies.keys()
                    if ended[server_id] not in seen.ever_newest
                ):
                    await registry.forget_servers([{"server": server_id, "project": PROJECT}])
            with contextlib.suppress(TimeoutError):  # the checker names what is left
                await _wait_until(
                    lambda: all(seen.on_disks.isdisjoint(seen.ever_safe.get(server_id, ())) for server_id in ended)
                )

    async def destroy(self, site: RunContext) -> None:
        """Destroy the home zone at the worst moment, and then restore the servers in the target zone.

        First the copying of data is blocked, the servers rotate their backups, and the target zone restarts.
        """
        if not self._servers:
            return
        cluster = site.cluster
        (target, *_, home) = site.cluster.gateways
        zone = cluster.zone_of(home)
        data_link = f"interzone-{home}"
        to_registry = [link for link in cluster.wiring.links_of_zone(zone) if link.startswith("registry-")]
        async with self._sampled(site):
            await asyncio.to_thread(cluster.links.cut, data_link)
            await _run_all(server.back_up() for server in self._with_end(_UNCOPIED))
            await asyncio.to_thread(cluster.links.cut, to_registry)
            for _ in range(_ROTATIONS_CUT_OFF):
                await _run_all(server.back_up() for server in self._with_end(_CUT_OFF))
            await asyncio.to_thread(cluster.links.heal, to_registry)
            await asyncio.to_thread(cluster.kill, *cluster.wiring.processes_of(target))
            await asyncio.to_thread(cluster.restart, *cluster.wiring.processes_of(target))
            if troubles := await asyncio.to_thread(cluster.settle, config.DRAIN_MAX_S):
                raise ClusterError("; ".join(troubles))
            await asyncio.sleep(KEEP_S + 2 * config.DELETIONS_POLL_S)  # let all retention periods expire
            disaster = site.history.invoke(self.name, BURN)
            await asyncio.to_thread(cluster.kill, *cluster.wiring.processes_of(home))
            site.history.ok(disaster)
        await self._sample_disks(site)
        planned = await self._plan(site)
        await _run_all(server.restore(planned) for server in self._servers)

    async def _plan(self, site: RunContext) -> dict[str, str]:
        """Return and record, for each server, the backup that `zonegw server restore` would choose in the target
        zone.
        """
        cluster = site.cluster
        (target, *_, home) = site.cluster.gateways
        wanted = RestoreOptions(cluster.zone_of(home))
        here = cluster.zone_of(target)
        operation = site.history.invoke(self.name, PLAN)
        rows = []
        query = {"zone": wanted.zone}
        admin = {"X-Auth-Token": cluster.wiring.admin_token(target)}
        async with ImagesApi(cluster.zones[here]) as api:
            while True:
                page = (await api.expect(200, "GET", "/zonegw/v1/backups", params=query, headers=admin)).document()
                rows += msgspec.convert(page["backups"], list[Backup])
                if not page["next"]:
                    break
                query = query | {"after": page["next"]}
        items = (
            choose_point(series, wanted, here.__eq__, Outcome(series.server, "", "")) for series in by_server(rows, ())
        )
        planned = {item.series.server: item.backup.id for item in items if item}
        site.history.ok(operation, copies=planned)
        return planned

    def _with_end(self, end: str) -> list[_Server]:
        return [server for server in self._servers if server.end == end]

    async def _make_safe(self, servers: Sequence[_Server]) -> None:
        await _run_all(server.protect() for server in servers)
        await _run_all(server.back_up() for server in servers)
        try:
            await _wait_until(lambda: all(server.is_safe for server in servers))
        except TimeoutError:
            unsafe = [server.id for server in servers if not server.is_safe]
            raise ClusterError(f"the registry did not report these servers as safe in time: {unsafe}") from None

    @contextlib.asynccontextmanager
    async def _sampled(self, site: RunContext) -> AsyncIterator[None]:
        """Record the registry's server report and the target zone's stored backups periodically during the block."""

        async def repeat(sample: Callable[[], Coroutine[Any, Any, object]]) -> None:
            while True:
                await sample()
                await asyncio.sleep(_SAMPLE_S)

        async with site.client() as client, asyncio.TaskGroup() as tasks:
            registry = RegistryClient(client, site.history, "servers-report")
            samplers = [
                tasks.create_task(repeat(lambda: registry.record_call(REPORT, {}, self._report(registry)))),
                tasks.create_task(repeat(lambda: self._sample_disks(site))),
            ]
            yield
            for sampler in samplers:
                sampler.cancel()

    async def _report(self, registry: RegistryClient) -> Values:
        servers = (await registry.client.servers(limit=1000))["servers"]
        copies = {row["server"]: row["copy"]["uuid"] for row in servers if row["copy"]}
        self._seen.copies = copies
        self._seen.ever_newest |= {row["newest"]["uuid"] for row in servers if row["newest"]}
        safe = [row["server"] for row in servers if row["state"] == "safe"]
        for server in safe:
            self._seen.ever_safe.setdefault(server, set()).add(copies[server])
        return {"safe": safe, "copies": copies}

    async def _sample_disks(self, site: RunContext) -> None:
        """Record which backups are on the target zone's disks.

        The disks are read twice, because one pass could miss both an arriving backup and the backup that it replaces.
        """
        wiring = site.cluster.wiring
        seen = self._seen
        directories = [wiring.gateway_dir(name) / "data" for name in wiring.processes_of(site.cluster.gateways[0])] * 2
        operation = site.history.invoke("servers-disks", DISKS)
        hashes = await asyncio.to_thread(
            lambda: {sha for directory in directories for sha in disks.checksums(directory).values()}
        )
        seen.on_disks = {seen.backups[sha] for sha in hashes if sha in seen.backups}
        site.history.ok(operation, backups=sorted(seen.on_disks))


async def _run_all(work: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run the coroutines concurrently until all have ended, and then raise their errors as an ExceptionGroup."""
    ends = await asyncio.gather(*work, return_exceptions=True)
    if failures := [end for end in ends if isinstance(end, Exception)]:
        raise ExceptionGroup("clients of the servers workload have failed", failures)


async def _wait_until(holds: Callable[[], bool]) -> None:
    """Poll until `holds` returns true. Raises TimeoutError after DRAIN_MAX_S."""
    async with asyncio.timeout(config.DRAIN_MAX_S):
        while not holds():  # noqa: ASYNC110 - other processes
            await asyncio.sleep(_SAMPLE_S)
