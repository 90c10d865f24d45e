"""Commands for a stopped peer: bootstrap a group, join one, rejoin with an empty disk, or recover without a quorum.

Each holds the lock of the data directory, and can be repeated after it was interrupted. They report failures as
ConfigError.
"""

import asyncio
import http.client
import secrets
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from itertools import dropwhile, islice
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from raftreg.credentials import certificates
from raftreg.credentials.invitations import HEADER_CLAIM, claim_of
from raftreg.offline.init import InitError, addresses_in_use
from raftreg.offline.joining import Token
from raftreg.raft import membership
from raftreg.raft.engine import payload_of, regular_entry
from raftreg.raft.journal import Journal
from raftreg.raft.membership import Member, Members, Membership
from raftreg.service.causes import cause_of
from raftreg.service.settings import split_address
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import has_store, new_store
from raftreg.storage.records import LogEntry
from raftreg.storage.store import Store as PeerStore
from raftreg.wan import blocking
from zonegw.config.gateway import Config, WitnessConfig
from zonegw.config.group import GroupRules
from zonegw.database import schema, store_identity
from zonegw.database.checksums import CODES, checksum, with_checksum
from zonegw.database.local_store import InUse, LocalStore
from zonegw.database.store import Txn
from zonegw.database.table import AnyTable, MetaRow
from zonegw.errors import ConfigError
from zonegw.gateway.machine import open_store
from zonegw.group import state
from zonegw.group.control import JOINS_PATH, Invitation
from zonegw.group.directory import PeerDirectory, PeerRecord, issue_peer_files, replica_directory
from zonegw.group.replica import PROGRAM, engine_limits

# A log normally begins at index 1. A new group's begins later, so that a new peer gets the first rows as a snapshot.
FOUNDED_AT = 3
# Rows between two commits, which bounds the memory for changed pages.
_COMMIT_ROWS = 50_000
_FETCH_MAX_S = 10.0
# Each also covers the rows whose key extends it, such as GROUP_FOUNDING.
_LOCAL_PREFIXES = (schema.FORMAT.prefix, schema.IDENTITY.prefix, schema.STORE_IDS.prefix, schema.IN_GROUP.prefix)


def _is_machine_local(table: AnyTable, key: bytes) -> bool:
    """Return whether a row stays in the machine's local database when a single gateway bootstraps a group."""
    return table is schema.CACHE or (table is schema.META and key.startswith(_LOCAL_PREFIXES))


@contextmanager
def _lock_stopped_peer(config: Config | WitnessConfig) -> Iterator[tuple[LocalStore, GroupRules, PeerDirectory]]:
    if config.group is None:
        raise ConfigError("the configuration has no table [group]: add it, with directory, raft_listen and api_listen")
    try:
        with closing(open_store(config)) as store:
            yield store, config.group, PeerDirectory(config.group.directory)
    except InUse:
        raise ConfigError(f"this peer is running on {config.data_dir}: stop it first") from None
    except (StoreError, InitError) as error:
        raise ConfigError(str(error)) from None


def _open_raft_store(config: Config | WitnessConfig, rules: GroupRules, directory: Path) -> "closing[PeerStore]":
    return closing(
        PeerStore(directory, map_size_bytes=engine_limits(config.limits, rules).map_size_bytes, program=PROGRAM)
    )


def mark(store: LocalStore, *flags: MetaRow[bool]) -> None:
    with store.transaction() as txn:
        for flag in flags:
            txn.set_row(flag, True)
    store.commit()


def check_names(record: PeerRecord, config: Config) -> None:
    """Raise ConfigError unless the configured zone and gateway names are those of the group.

    They must match because the registry knows the whole group as one gateway.
    """
    if (record.zone, record.gateway) != (config.zone, config.gateway):
        raise ConfigError(
            f'all gateways of this group need zone = "{record.zone}" and gateway = "{record.gateway}" in their '
            "configuration, and the certificate of that gateway in [tls]"
        )


def is_single(store: LocalStore) -> bool:
    """Return whether the local database holds a single gateway's state: a registry session or queued writes."""
    return store.read().get(schema.SESSION) is not None or bool(store.read().count(schema.QUEUE))


def is_bootstrapping(store: LocalStore) -> bool:
    """Return whether the conversion of a single gateway into a group (`bootstrap_from_single`) was started but not
    finished.
    """
    return store.read().get(schema.GROUP_FOUNDING) is not None


def check_unfinished(store: LocalStore) -> None:
    if is_bootstrapping(store):
        raise ConfigError("`zonegw group init` was interrupted: run it again")


# Bootstrapping.


def bootstrap_group(config: Config, name: str, raft: str, api: str) -> None:
    """Bootstrap a new group with this gateway, including its database, as the only peer.

    `raft` and `api` are the HOST:PORT addresses at which other peers will reach it.
    """
    try:
        certificates.check_name(name, "peer")
        for address in (raft, api):
            split_address(address)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    with _lock_stopped_peer(config) as (store, rules, directory):
        target = replica_directory(config.data_dir)
        if not is_bootstrapping(store) and (directory.exists or has_store(target)):
            raise ConfigError(
                f"this gateway has been in a group before ({directory.path}, {target}). If its disk was lost, run "
                "`zonegw rejoin`. If no peer of that group is left, move both directories away"
            )
        mark(store, schema.IN_GROUP, schema.GROUP_FOUNDING)
        if not directory.exists:
            _create_directory(directory, config, name, raft)
        bootstrap_from_single(config, rules, store, Member(raft, f"https://{api}"))


def bootstrap_from_single(config: Config, rules: GroupRules, store: LocalStore, founder: Member) -> None:
    """Move a single gateway's database into the Raft store of a new one-peer group. `group.directory` must exist."""
    mark(store, schema.IN_GROUP, schema.GROUP_FOUNDING)
    target = replica_directory(config.data_dir)
    if not has_store(target):
        with store.transaction() as txn:
            is_copy = not store_identity.unchanged(txn, store.directory)
            store_identity.forget(txn, is_copy=is_copy)
        store.commit()
        with new_store(target) as unfinished:
            name = PeerDirectory(rules.directory).read().make_store(unfinished).peer
            write_initial_state(config, rules, unfinished, store.read(), {name: founder})
    _remove_zone_rows(store)


def _create_directory(directory: PeerDirectory, config: Config, name: str, raft: str) -> None:
    record = PeerRecord(name, config.zone, config.gateway, secrets.token_hex(8), [name], {name: raft})
    directory.create(record, issue_peer_files(certificates.create_authority(record.group_id), name))


def write_initial_state(
    config: Config, rules: GroupRules, directory: Path, rows: Txn | None, members: dict[str, Member]
) -> None:
    """Write a new group's initial state into an empty Raft store: the zone's `rows`, if any, and the membership."""
    with _open_raft_store(config, rules, directory) as replica:
        head = state.Head(applied=FOUNDED_AT, counts=[0] * len(schema.STORED))
        head.digest = 0
        for table_index, table in enumerate(schema.STORED):
            for key, value in rows.scan(table) if rows is not None else ():
                if not _is_machine_local(table, key):
                    coded = CODES[table.name] + key
                    row = with_checksum(coded, value)
                    replica.view().put(coded, row)
                    head.digest += checksum(row)
                    head.counts[table_index] += 1
                    if head.counts[table_index] % _COMMIT_ROWS == 0:
                        replica.commit()
        state.write_head(replica.view(), head)
        for index in (FOUNDED_AT - 1, FOUNDED_AT):
            replica.put_log(index, 1, regular_entry(b""))
        replica.put_commit_index(FOUNDED_AT)
        replica.put_hard_state(1, replica.identity.peer)
        replica.put_members(membership.encode(Membership(FOUNDED_AT, members), replica.identity))
        replica.commit()


def _remove_zone_rows(store: LocalStore) -> None:
    for table in schema.STORED:
        while keys := list(
            islice((key for key, _ in store.read().scan(table) if not _is_machine_local(table, key)), _COMMIT_ROWS)
        ):
            with store.transaction() as txn:
                for key in keys:
                    txn.delete(table, key)
            store.commit()
    with store.transaction() as txn:
        txn.delete(schema.GROUP_FOUNDING)


# Joining.


def join(config: Config | WitnessConfig, token_text: str) -> PeerRecord:
    """Create the directory and the empty Raft store of a peer that `zonegw peer add` has invited."""
    with _lock_stopped_peer(config) as (store, _, directory):
        if is_single(store):
            raise ConfigError(
                f"{config.data_dir} belongs to a single gateway, whose writes would be lost. Let it drain its write "
                "queue, then give this peer an empty data_dir"
            )
        token = Token.parse(token_text, "zonegw peer add")
        with claim_of(config.data_dir, token.join) as claim:
            invitation = token.open_as(_fetch_invitation(token, claim), Invitation)
        record = invitation.record
        target = replica_directory(config.data_dir)
        if record.is_witness != isinstance(config, WitnessConfig):
            advice = "a witness: add --witness" if record.is_witness else "a gateway: leave --witness out"
            raise ConfigError(f"{record.name} was added as {advice}")
        if isinstance(config, Config):
            check_names(record, config)
        is_repeated = directory.exists and directory.tls.cert.read_bytes() == invitation.files["cert.pem"]
        if not is_repeated and has_store(target):
            raise ConfigError(f"{target} belongs to an earlier peer: move it away, and {directory.path} too")
        mark(store, schema.IN_GROUP)
        if not is_repeated:
            directory.create(record, invitation.files)
        if not has_store(target):
            record.make_store(target)
        return record


def _fetch_invitation(token: Token, claim: str) -> bytes:
    address = urlsplit(token.urls[0]).netloc
    with closing(blocking.HttpsConnection(address, timeout=_FETCH_MAX_S, context=token.context())) as connection:
        try:
            connection.request("GET", f"{JOINS_PATH}/{token.join}", headers={HEADER_CLAIM: claim})
            response = connection.getresponse()
            body = response.read(1 << 20)
        except (OSError, http.client.HTTPException) as error:
            raise ConfigError(
                f"the gateway that issued the token does not respond at {address} ({cause_of(error)}): check the "
                "network, or run `zonegw peer add` again"
            ) from None
    if response.status != 200:
        raise ConfigError(body.decode(errors="replace")[:300])
    return body


# Recovery.


def rejoin(config: Config | WitnessConfig) -> PeerRecord:
    """Create an empty Raft store for a peer whose disk was lost. The peer votes again once it has caught up."""
    with _lock_stopped_peer(config) as (store, _, directory):
        record = directory.read()
        target = replica_directory(config.data_dir)
        check_unfinished(store)
        if has_store(target):
            raise ConfigError(f"{target} already has a Raft store. If that is corrupt, move it away and run this again")
        mark(store, schema.IN_GROUP)
        record.make_store(target, recovering=True)
        return record


@dataclass(frozen=True, slots=True)
class Survivor:
    """A summary of a stopped gateway's Raft log, for choosing the gateway from which to recover the group.

    The log ends at `term` and `index`. `others` has the other peers' Raft addresses by name. `doubtful` is the number
    of entries at the end of the log that recovery would drop. `loss` says why its write-ahead file may lack
    acknowledged writes.
    """

    name: str
    term: int
    index: int
    others: dict[str, str]
    doubtful: int
    loss: str | None = None


def survivor(config: Config) -> Survivor:
    """Summarize this stopped gateway's Raft log. Recovery loses least at the gateway with the highest (term, index)."""
    with (
        _lock_stopped_peer(config) as (_, rules, directory),
        _open_raft_store(config, rules, _store_of(config, directory)) as replica,
    ):
        return _summarize_log(replica)


def _store_of(config: Config, directory: PeerDirectory) -> Path:
    if directory.read().is_witness:
        raise ConfigError("a witness has no image data, so the zone can't be recovered from it: choose a gateway")
    if not has_store(replica_directory(config.data_dir)):
        raise ConfigError(f"{replica_directory(config.data_dir)} is empty: choose a gateway that has its disk")
    return replica_directory(config.data_dir)


def _summarize_log(replica: PeerStore) -> Survivor:
    last = replica.last_log_entry()
    name = replica.identity.peer
    members = Members(replica, Journal(replica)).effect.members
    if last is None or state.applied_index(replica.view()) < FOUNDED_AT or name not in members:
        raise ConfigError(f"{name} has not received the zone's database yet: choose another gateway")
    others = {other: member.raft for other, member in members.items() if other != name}
    return Survivor(name, last.term, last.log_index, others, len(_uncertain_entries(replica)), replica.loss)


def _uncertain_entries(replica: PeerStore) -> list[LogEntry]:
    """Return the log's tail from the first entry that may issue an image number and is not known to be committed.

    Another leader may have replaced that entry, and given the number to another image.
    """
    committed = max(replica.commit_index(), state.applied_index(replica.view()))
    tail = replica.log_after(committed)
    return list(dropwhile(lambda entry: not state.may_change(payload_of(entry.command) or b"", schema.ID_POOL), tail))


def _blank_uncertain_entries(replica: PeerStore) -> None:
    """Empty the possibly uncommitted commits at the end of the log (`_uncertain_entries`), so that they have no effect.

    The log keeps its length, because the incarnations of later peers are log indexes, and must increase.
    """
    if entries := _uncertain_entries(replica):
        replica.delete_log(entries[0].log_index, entries[-1].log_index)
    for command, index, term in entries:
        replica.put_log(index, term, command if payload_of(command) is None else regular_entry(b""))


def recover(config: Config) -> Survivor:
    """Make this gateway the only peer of its group, after a majority of the peers is permanently lost.

    It keeps its log, except for the `_uncertain_entries`. The other peers can never connect again. The zone gives up
    its ID blocks, because those peers may have issued more numbers.
    """
    with (
        _lock_stopped_peer(config) as (store, rules, directory),
        _open_raft_store(config, rules, _store_of(config, directory)) as replica,
    ):
        summary = _summarize_log(replica)
        if running := asyncio.run(addresses_in_use(summary.others.values())):
            raise ConfigError(
                f"another peer is still running at {', '.join(running)}. If a majority of the peers can be started, "
                "start them instead: then nothing is lost. If not, stop that peer first"
            )
        with store.transaction() as txn:
            store_identity.forget(txn, is_copy=True)
        store.commit()
        before = Members(replica, Journal(replica)).effect
        own = before.members[summary.name]._replace(votes=True)
        removed = before.removed_with({name: max(summary.index, before.incarnation(name)) for name in summary.others})
        identity = replace(replica.identity, epoch=replica.identity.epoch + 1, peers=(summary.name,), joined=False)
        _blank_uncertain_entries(replica)
        replica.put_identity(identity)
        replica.put_members(membership.encode(Membership(summary.index, {summary.name: own}, removed), identity))
        replica.put_recovering(False)
        replica.put_positions({})
        record = msgspec.structs.replace(directory.read(), epoch=identity.epoch, founders=[summary.name])
        directory.rewrite(msgspec.structs.replace(record, raft={summary.name: own.raft}))
        replica.commit()
        return summary
