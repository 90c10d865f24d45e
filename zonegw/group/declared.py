"""Bootstraps or joins a group with static membership when `zonegw serve` first starts (`raftreg.raft.founding`).

This creates the peer's directory and Raft store. Every gateway has the key of the group's certificate authority, so it
issues its own certificate.
"""

import asyncio
import logging
import shutil
from contextlib import closing
from dataclasses import replace

from raftreg.credentials import certificates
from raftreg.credentials.certificates import Authority, Subject
from raftreg.credentials.holder import CertificateHolder
from raftreg.links.founding import Founding
from raftreg.listeners.connections import Connections
from raftreg.peer.waiting import wait_for_bootstrap_decision
from raftreg.raft.founding import Bootstrap, Empty, Join
from raftreg.raft.membership import Member, Membership
from raftreg.service.logs import STATE_CHANGE
from raftreg.storage.empty_disk import disk_id, forget_disk_id, forget_permit, grant_permit
from raftreg.storage.identity import has_store, initialise_as, new_store
from zonegw.config.gateway import Config
from zonegw.config.group import GroupRules
from zonegw.database import schema
from zonegw.database.local_store import LocalStore
from zonegw.errors import ConfigError
from zonegw.gateway.machine import open_store
from zonegw.group import offline
from zonegw.group.directory import PeerDirectory, PeerRecord, declared_authority, issue_peer_files, replica_directory
from zonegw.group.replica import PROGRAM

logger = logging.getLogger(__name__)


def request_bootstrap(config: Config) -> bool:
    """Permit this gateway to bootstrap an empty group once. Return False if it has a group. Raises ConfigError."""
    rules = config.group
    if rules is None or rules.authority is None:
        raise ConfigError("this gateway has no static membership: it needs no bootstrap, or `zonegw group init`")
    if has_store(replica_directory(config.data_dir)):
        return False
    if rules.name != (first := min(rules.raft_peers)):
        raise ConfigError(f"only the gateway whose name sorts first bootstraps: run this at {first}")
    grant_permit(config.data_dir)
    return True


async def prepare(config: Config, stop: asyncio.Event) -> bool:
    """Create the directory and Raft store of a gateway with static membership, if they don't exist yet.

    Returns True when the gateway can start, or False if `stop` was set while it waited for the other peers. Raises
    ConfigError.
    """
    rules = config.group
    if rules is None or rules.authority is None:
        return True
    target = replica_directory(config.data_dir)
    with closing(open_store(config)) as store:
        if offline.is_bootstrapping(store):
            offline.bootstrap_from_single(config, rules, store, _own_member(rules))
        elif not has_store(target):
            authority = declared_authority(rules.authority, config.tls)
            decision = await _wait_for_decision(config, rules, authority, offline.is_single(store), stop)
            if decision is None:
                return False
            _create_peer(config, rules, store, authority, decision)
        forget_disk_id(target)
        forget_permit(config.data_dir)
    return True


async def _wait_for_decision(
    config: Config, rules: GroupRules, authority: Authority, has_data: bool, stop: asyncio.Event
) -> Bootstrap | Join | None:
    files = config.data_dir / "founding"
    shutil.rmtree(files, ignore_errors=True)
    try:
        holder = CertificateHolder(certificates.issue(authority, Subject(rules.name, "peer"), files))
    except ValueError as error:
        raise ConfigError(f"group.{error}") from None
    try:
        scope = PeerRecord.scope_of(config.zone, config.gateway)
        disk = disk_id(replica_directory(config.data_dir))
        own = Empty(disk, tuple(rules.members), rules.raft_peers[rules.name], has_data, scope)
        connections = Connections(config.limits)
        founding = Founding(rules.name, own, rules.raft_peers, holder, connections, PROGRAM, config.data_dir)
        return await wait_for_bootstrap_decision(founding, rules.raft_listen, config.monitoring_listen, stop)
    finally:
        shutil.rmtree(files, ignore_errors=True)


def _own_member(rules: GroupRules) -> Member:
    return Member(*rules.members[rules.name])


def _create_peer(
    config: Config, rules: GroupRules, store: LocalStore, authority: Authority, decision: Bootstrap | Join
) -> None:
    """Create the peer's directory and Raft store, following the `decision` to bootstrap or to join the group.

    The Raft store comes last, so that a start after an interruption queries the other peers again.
    """
    name = rules.name
    is_single = offline.is_single(store)
    if isinstance(decision, Bootstrap):
        members = {
            peer: Member(*addresses) for peer, addresses in rules.members.items() if peer == name or not is_single
        }
        identity = replace(decision.identity, peers=tuple(members))
        decision = Join(identity, Membership(offline.FOUNDED_AT, members), recovering=False)
    identity = decision.identity
    members = dict(decision.membership.members)
    raft = {**rules.raft_peers, **{peer: member.raft for peer, member in members.items() if member.raft}}
    record = PeerRecord(
        name,
        config.zone,
        config.gateway,
        identity.cluster_id,
        list(identity.peers),
        raft,
        identity.epoch,
        identity.incarnation,
    )
    PeerDirectory(rules.directory).replace(record, issue_peer_files(authority, name, identity.incarnation))
    if is_single:
        offline.bootstrap_from_single(config, rules, store, _own_member(rules))
    else:
        offline.mark(store, schema.IN_GROUP)
        # The first voters all begin with the same log, which has their addresses.
        is_first = not (decision.recovering or identity.joined) and decision.membership.index == offline.FOUNDED_AT
        with new_store(replica_directory(config.data_dir)) as unfinished:
            initialise_as(unfinished, identity, recovering=members[name].votes and not is_first)
            if is_first:
                offline.write_initial_state(config, rules, unfinished, None, members)
    logger.info("peer %s has created its Raft store for group %s", name, identity.cluster_id, extra=STATE_CHANGE)
