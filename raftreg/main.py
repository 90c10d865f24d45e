"""Runs a registry peer or observer as a process: builds its parts, starts them in order, and shuts them down."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import functools
import logging
import signal
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import uvloop
from prometheus_client.metrics_core import Metric

from raftreg.api import app as api
from raftreg.api.changefeed import Feed
from raftreg.api.context import Context
from raftreg.api.drain import drain
from raftreg.api.metrics import (
    PeerMetrics,
    census_metrics,
    error_metrics,
    prefixed_metrics,
    rule_metrics,
    server_metrics,
    status_metrics,
)
from raftreg.api.new_zones import NewZones
from raftreg.api.status import Status
from raftreg.backup import newest
from raftreg.backup.schedule import BackupKeeper
from raftreg.client.client import Client
from raftreg.config import PeerConfig
from raftreg.credentials.expiry import warnings_of
from raftreg.credentials.holder import CertificateHolder
from raftreg.credentials.metrics import CertificateMetrics
from raftreg.credentials.renewed import WithRenewal
from raftreg.links.founding import Founding
from raftreg.listeners import gc_tuning
from raftreg.listeners.accepting import raise_open_files_limit
from raftreg.listeners.connections import Connections
from raftreg.listeners.event_loop import Loop
from raftreg.listeners.metrics import ConnectionMetrics
from raftreg.listeners.monitoring import serve_monitoring
from raftreg.listeners.responses import ResponseSender
from raftreg.model.status import (
    ProcessStatus,
)
from raftreg.offline import copied_directory, declared, last_epoch
from raftreg.peer.archive_keeper import ArchiveKeeper
from raftreg.peer.archiver import Archiver, GuardedVoterChanges
from raftreg.peer.census import Census, count_base_images, count_lost, count_servers, count_zones
from raftreg.peer.compaction import ChangeCompactor
from raftreg.peer.declared_limits import declared_limits
from raftreg.peer.failed_commands import FailedCommands
from raftreg.peer.first_state import write_first_state
from raftreg.peer.id_forecast import IdForecast
from raftreg.peer.key_expiry import KeyExpiry, key_status
from raftreg.peer.leases import LeaseKeeper
from raftreg.peer.level_riser import LevelRiser
from raftreg.peer.levels import Levels, admit
from raftreg.peer.peer import Peer
from raftreg.peer.readiness import readiness
from raftreg.peer.revocations import RevocationWatch
from raftreg.peer.rollback_guard import RollbackGuard
from raftreg.peer.rule_pass import RulePass
from raftreg.peer.state_checks import STATE_CHECKS
from raftreg.peer.waiting import wait_for_bootstrap_decision
from raftreg.service import service_manager
from raftreg.service.failed_start import stopped_on_failure
from raftreg.service.full_disk import full_disk_problem
from raftreg.service.limit_use import LimitWatch
from raftreg.service.logs import STATE_CHANGE
from raftreg.service.problems import Problem, messages_of
from raftreg.service.settings import split_address
from raftreg.service.workers import Runner, Worker
from raftreg.state import machine, queries
from raftreg.state.copies import replication
from raftreg.state.encoding.tables import View
from raftreg.state.schema import Command
from raftreg.storage.errors import StoreError
from raftreg.storage.program import REGISTRY
from raftreg.wan.resolver import shared_resolver

logger = logging.getLogger(__name__)

# Many clients' certificates may have been issued on one day, and the status must stay readable.
_EXPIRY_WARNINGS_MAX = 5


def run(config: PeerConfig) -> int:
    """Run the peer until SIGTERM, SIGINT or its removal from the cluster, and return the exit status.

    Raises StoreError if its database can't be used.
    """
    raise_open_files_limit()
    if config.declared:
        config.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    # Otherwise each restart by the supervisor would attract requests, and perhaps a snapshot, only to exit again.
    if problem := full_disk_problem(config.data_dir):
        raise StoreError(problem)
    with lock_data_dir(config.data_dir):
        return uvloop.run(_serve(config), loop_factory=Loop)


@contextlib.contextmanager
def lock_data_dir(data_dir: Path) -> Iterator[None]:
    """Lock the data directory for the block, or raise StoreError if another process serves it.

    A second server would otherwise wait for LMDB's lock, and ignore signals meanwhile. LMDB's own lock is no proof of a
    server: backups and snapshots of a peer that was killed may still read its store.
    """
    with (data_dir / "serve.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StoreError(f"another process serves {data_dir}; stop it first") from None
        yield


async def _serve(config: PeerConfig) -> int:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # the files are about to be read
    copied_directory.check(config)
    declared.use_permit(config)
    if config.declared and not await _ensure_declared_store(config, stop):
        return 0
    async with running(config) as (peer, _):
        copied_directory.renew(peer.store)
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, _reload, peer)
        peer.on_removed(stop.set)
        gc_tuning.freeze_loaded_objects()
        gc_tuning.collect_periodically()
        service_manager.ready(f"{config.name} listens on {config.api_listen}")
        await stop.wait()
        service_manager.stopping()
        logger.info("stopping")
        copied_directory.renew(peer.store)
    return 0


async def _ensure_declared_store(config: PeerConfig, stop: asyncio.Event) -> bool:
    """Make sure that a voter with static membership has a store. Return False if `stop` is set first.

    With an empty disk, this waits until the voters have decided whether to bootstrap or to catch up. A certificate that
    has expired meanwhile is renewed, as it is for a peer with a store.
    """
    if (own := declared.prepare_start(config)) is None:
        return True
    holder = CertificateHolder(WithRenewal(config.tls, config.data_dir))
    connections = Connections(config.limits)
    founding = Founding(config.name, own, config.raft_peers, holder, connections, REGISTRY, config.data_dir)
    monitoring = split_address(config.monitoring_listen) if config.monitoring_listen else None
    decision = await wait_for_bootstrap_decision(founding, split_address(config.raft_listen), monitoring, stop)
    if decision is not None:
        declared.make_store(config, decision)
    return decision is not None


def _reload(peer: Peer) -> None:
    peer.holder.reload()
    logger.info("SIGHUP: the certificates were read again; other settings need a restart", extra=STATE_CHANGE)


@contextlib.asynccontextmanager
async def running(config: PeerConfig):  # type: ignore[no-untyped-def]
    """Run a peer with its API for the duration of the block, and yield (peer, API addresses)."""
    metrics = PeerMetrics()
    # The store is opened before anything listens: the directory may belong to another peer, cluster or release.
    failed = FailedCommands()

    def admit_commands(view: View, commands: Sequence[Command]) -> None:
        admit(view, commands)
        guard.admit(commands)

    peer = Peer(
        config,
        apply=functools.partial(machine.apply, failed=failed.add),
        applied_index=machine.applied_index,
        checks=STATE_CHECKS,
        admit=admit_commands,
        write_first_state=write_first_state,
    )
    try:
        guard = RollbackGuard(peer)
        async with contextlib.aclosing(guard), _serving(peer, guard, metrics, failed) as addresses:
            yield peer, addresses
    finally:
        await peer.stop()


@contextlib.asynccontextmanager
async def _serving(
    peer: Peer, guard: RollbackGuard, metrics: PeerMetrics, failed: FailedCommands
) -> AsyncIterator[list[Any]]:
    config = peer.config
    peer.raft.on_commit(metrics.fsync_s.observe)
    peer.on_tick(metrics.turn_s.observe)
    identity = peer.store.identity
    last_epoch.record_epoch(config.data_dir, identity)
    ids = IdForecast(peer.reads.view)
    peer.on_apply(ids.sample)
    revocations = RevocationWatch(peer)
    peer.on_apply(revocations.check)
    feed = Feed(peer.reads, epoch=identity.epoch, limits=config.limits)
    peer.on_apply(feed.notify)
    leases = LeaseKeeper(peer.proposer, peer.reads, peer_name=config.name, lease_s=config.limits.zone_lease_s)
    levels = Levels(peer, leases)
    riser = LevelRiser(peer, levels)
    compactor = ChangeCompactor(
        peer, queries.revision, queries.compaction_floor, queries.first_change_since, now_us=peer.time.now_us
    )
    archive = ArchiveKeeper(peer)
    archiver = Archiver(peer, archive)
    backups = _backups(config, identity.cluster_id, peer, guard, metrics)
    metrics.registry.register(ConnectionMetrics("raftreg", peer.connections))
    metrics.registry.register(CertificateMetrics("raftreg", peer.holder, others=peer.holder.other_expiries))
    zones = Census(peer.reads.view, count_zones)
    lost = Census(peer.reads.view, count_lost)
    servers = Census(peer.reads.view, functools.partial(count_servers, peer.time.now_us), always=True)
    base_images = Census(peer.reads.view, functools.partial(count_base_images, peer.time.now_us), always=True)
    background = Runner()

    keys = KeyExpiry(peer)
    limits = LimitWatch([keys.limit, feed.limit(), *declared_limits(peer, zones)])
    new_zones = NewZones(peer.reads.view, identity.epoch)
    problems = [
        guard.problem,
        new_zones.problem,
        failed.problem,
        peer.holder.problem,
        Problem("expiry", logger, lambda: _expiry_warnings(peer)),
        *([] if backups is None else [backups.problem]),
        Problem(
            "copied directory", logger, lambda: copied_directory.describe_recovery(peer.store), level=logging.DEBUG
        ),
        levels.problem,
        limits.problem,
        archive.problem,
        archiver.problem,
        Problem("dns", logger, lambda: shared_resolver().describe_problem()),
    ]

    def status() -> ProcessStatus:
        own = peer.status()
        own["errors"] += messages_of(problems)
        own["errors"] += [f"the worker '{name}' {text}" for name, text in background.failures().items()]
        backup = None if backups is None else backups.status()
        return {
            **own,
            "ids": ids.status(),
            "idempotency_keys": key_status(peer.reads.view()),
            "limits_used": limits.used_ratios(),
            "backup": backup,
            "backup_age_s": newest.age_s(config.data_dir, identity.cluster_id, backup),
            "archive": archive.status(),
            "workers": background.status(),
        }

    metrics.at_scrape(lambda: status_metrics(status()))
    metrics.at_scrape(lambda: error_metrics([*peer.problems(), *problems], background.failures()))
    metrics.at_scrape(lambda: _metrics_of(peer, failed))
    metrics.at_scrape(lambda: census_metrics(zones.latest(), lost.latest()))
    metrics.at_scrape(lambda: server_metrics(servers.latest()))
    metrics.at_scrape(lambda: rule_metrics(replication.report(peer.reads.view(), peer.time.now_us())))
    checks = readiness(peer)
    context = Context(
        proposer=peer.proposer,
        reads=peer.reads,
        leadership=peer.leadership,
        status=lambda: {**status(), "level": riser.status()},  # that reads all zones: too much for each scrape
        cluster_id=identity.cluster_id,
        epoch=identity.epoch,
        peer_name=config.name,
        config=config,
        addresses=peer.addresses,
        metrics=metrics,
        feed=feed,
        leases=leases,
        now_us=peer.time.now_us,
        holder=peer.holder,
        new_zones=new_zones,
    )
    app = api.build_app(
        context,
        checks=checks,
        integrity=peer.integrity,
        levels=levels,
        schedule=riser,
        archive=archive,
        base_images=base_images,
        revocations=revocations.stored,
        voters=GuardedVoterChanges(peer, archive),
        guard=guard,
        answers=ResponseSender(peer.connections, config.limits),
    )
    await guard.exchange_before_start()
    await peer.start()
    tls = peer.holder.server_context(admits_revoked=True) if config.api_tls else None
    runner = await api.serve(app, config, tls, peer.connections)
    monitoring = None
    if config.monitoring_listen:
        routes = Status(context, checks).monitoring_routes()
        async with stopped_on_failure(runner.cleanup):
            monitoring = await serve_monitoring(routes, split_address(config.monitoring_listen), peer.connections)
    workers = {
        "census of zones": zones.worker(),
        "census of lost images": lost.worker(),
        "census of servers": servers.worker(),
        "census of base images": base_images.worker(),
        "forecast": peer.forecast.worker(),
        "renewal": _certificate_worker(peer),
        "receipts": guard.worker(),
        **archive.workers(),
    }
    if backups is not None:
        workers["backups"] = backups.worker()
    if not config.observer:  # only a leader has work for these, and an observer never becomes the leader
        workers |= {
            "feature level": riser.worker(),
            "leases": leases.worker(),
            "compaction": compactor.worker(),
            "archiving": archiver.worker(),
            "replication rules": RulePass(peer).worker(),
            "key expiry": keys.worker(),
        }
    background.start(workers)
    logger.info("peer %s of cluster %s listens on %s", config.name, identity.cluster_id, config.api_listen)
    peer.holder.problem.messages()  # logs an invalid certificate at once
    try:
        yield runner.addresses
    finally:
        # Leadership is transferred first, while requests are still accepted: they wait for the successor and are
        # forwarded to it. Then the listener closes and open connections end; then the links and the store.
        await background.stop()
        await peer.leadership.leave()
        await drain(runner, context)
        await runner.cleanup()
        await archive.close()
        if monitoring is not None:
            await monitoring.cleanup()


def _expiry_warnings(peer: Peer) -> list[str]:
    """Return the most urgent warnings about certificates that this peer can't renew, such as those of its callers."""
    return [f"expiry: {warning}" for warning in warnings_of(peer.holder.other_expiries())[:_EXPIRY_WARNINGS_MAX]]


def _certificate_worker(peer: Peer) -> Worker:
    """Return the worker that keeps the peer's certificate loaded and renewed.

    An observer requests renewals from the voters. A voter signs its own, with its current addresses.
    """

    async def ask() -> bytes:
        async with Client(
            peer.addresses.api(), ssl=peer.holder.api_client_context(observers=False), adaptive=True
        ) as voters:
            return await voters.renewed_certificate()

    def hosts() -> list[str]:
        raft = peer.addresses.own()
        api = peer.addresses.api().get(peer.config.name, "")
        raft_host = split_address(raft)[0] if raft else None
        return [host for host in (raft_host, urlsplit(api).hostname) if host and host.isascii()]

    return peer.holder.worker(ask) if peer.config.observer else peer.holder.worker(hosts=hosts)


def _backups(
    config: PeerConfig, cluster_id: str, peer: Peer, guard: RollbackGuard, metrics: PeerMetrics
) -> BackupKeeper | None:
    if not config.backup.every_s:
        return None
    return BackupKeeper(
        config,
        cluster_id,
        applied=lambda: peer.raft.applied,
        staleness_s=lambda: None if guard.rollback else peer.raft.staleness_s(),
        failed=metrics.backup_failed,
    )


def _metrics_of(peer: Peer, failed: FailedCommands) -> Iterator[Metric]:
    """Return the peer's metrics that `status_metrics` doesn't provide, such as epoch, revision and free disk space."""
    view = peer.reads.view()
    limits = peer.config.limits
    is_full = peer.raft.storage_reports.refusal() is not None
    return prefixed_metrics(
        ("epoch", "Epoch of the registry; each restore or recovery begins a new one.", peer.store.identity.epoch),
        ("feature_level", "Feature level in force.", queries.level(view)),
        ("revision", "Registry-wide revision of this peer's state.", queries.revision(view)),
        ("images", "Images that are not deleted.", queries.counts(view)["images"]),
        ("commands_failed_total", "Commands refused because applying them hit a bug.", failed.count),
        ("oldest_reader_seconds", "Age of the oldest read transaction of any process.", peer.readers.oldest_s),
        ("disk_free_bytes", "Free bytes on the disk of the database.", peer.store.free_disk_bytes()),
        ("disk_reserve_bytes", "Free disk bytes below which this peer counts as full.", limits.disk_reserve_bytes),
        ("storage_full", "1 while writes that add data are refused, because too many voters are full.", is_full),
    )
