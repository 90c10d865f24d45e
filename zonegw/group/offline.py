"""Commands for a stopped peer: found a group, join one, come back with an empty disk, go on without a majority.

Each holds the lock of the data directory, and can be repeated after it was interrupted. All raise ConfigError.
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
from raftreg.offline.init import InitError, answering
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
from zonegw.config.gateway import Config, WitnessConfig
from zonegw.config.group import GroupRules
from zonegw.database import store_identity
from zonegw.database.id_pool import POOL_ROW
from zonegw.database.local_store import InUse, LocalStore
from zonegw.database.store import TABLES, Txn
from zonegw.errors import ConfigError
from zonegw.gateway.machine import GROUP_ROW, open_store
from zonegw.group import state
from zonegw.group.control import JOINS_PATH, Invitation
from zonegw.group.directory import PeerDirectory, PeerRecord, files_of, replica_directory
from zonegw.group.replica import PROGRAM, engine_limits

_FOUNDING_ROW = b"group.founding"
# A log begins at index 1. The founder's begins later, so that a new peer gets the first rows as a snapshot.
FOUNDED_AT = 3
# Rows between two commits, which bounds the memory for changed pages.
_COMMIT_ROWS = 50_000
_FETCH_MAX_S = 10.0


def _is_of_machine(table: str, key: bytes) -> bool:
    """Whether a row of a single gateway's store stays there when the gateway founds a group."""
    of_meta = (b"format", b"identity", b"data_store.", GROUP_ROW)
    return table == "cache" or (table == "meta" and key.startswith(of_meta))


@contextmanager
def _stopped(config: Config | WitnessConfig) -> Iterator[tuple[LocalStore, GroupRules, PeerDirectory]]:
    if config.group is None:
        raise ConfigError("the configuration has no table [group]: add it, with directory, raft_listen and api_listen")
    try:
        with closing(open_store(config)) as store:
            yield store, config.group, PeerDirectory(config.group.directory)
    except InUse:
        raise ConfigError(f"this peer is running on {config.data_dir}: stop it first") from None
    except (StoreError, InitError) as error:
        raise ConfigError(str(error)) from None


def _opened(config: Config | WitnessConfig, rules: GroupRules, directory: Path) -> "closing[PeerStore]":
    return closing(
        PeerStore(directory, map_size_bytes=engine_limits(config.limits, rules).map_size_bytes, program=PROGRAM)
    )


def mark(store: LocalStore, *keys: bytes) -> None:
    with store.transaction() as txn:
        for key in keys:
            txn.put_row("meta", key, True)
    store.commit()


def check_names(record: PeerRecord, config: Config) -> None:
    """The registry knows the whole group as one gateway."""
    if (record.zone, record.gateway) != (config.zone, config.gateway):
        raise ConfigError(
            f'all gateways of this group need zone = "{record.zone}" and gateway = "{record.gateway}" in their '
            "configuration, and the certificate of that gateway in [tls]"
        )


def is_single(store: LocalStore) -> bool:
    """Whether it has the database of a single gateway."""
    return store.read().get("meta", b"session") is not None or bool(store.read().count("queue"))


def is_founding(store: LocalStore) -> bool:
    """Whether `found_alone` was interrupted."""
    return store.read().get("meta", _FOUNDING_ROW) is not None


def check_unfinished(store: LocalStore) -> None:
    if is_founding(store):
        raise ConfigError("`zonegw group init` was interrupted: run it again")


# Founding.


def found(config: Config, name: str, raft: str, api: str) -> None:
    """Make this gateway, with all that it has, the only peer of a new group. `raft` and `api` are HOST:PORT, as others
    reach it."""
    try:
        certificates.check_name(name, "peer")
        for address in (raft, api):
            split_address(address)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    with _stopped(config) as (store, rules, directory):
        target = replica_directory(config.data_dir)
        if not is_founding(store) and (directory.exists or has_store(target)):
            raise ConfigError(
                f"this gateway has been in a group before ({directory.path}, {target}). If its disk was lost, run "
                "`zonegw rejoin`. If no peer of that group is left, move both directories away"
            )
        mark(store, GROUP_ROW, _FOUNDING_ROW)
        if not directory.exists:
            _create_directory(directory, config, name, raft)
        found_alone(config, rules, store, Member(raft, f"https://{api}"))


def found_alone(config: Config, rules: GroupRules, store: LocalStore, founder: Member) -> None:
    """Move the database of a single gateway, which has its `group.directory`, into the store of its group."""
    mark(store, GROUP_ROW, _FOUNDING_ROW)
    if not has_store(target := replica_directory(config.data_dir)):
        with store.transaction() as txn:
            is_copy = not store_identity.unchanged(txn, store.directory)
            store_identity.forget(txn, is_copy=is_copy)
        store.commit()
        with new_store(target) as unfinished:
            name = PeerDirectory(rules.directory).read().make_store(unfinished).peer
            fill(config, rules, unfinished, store.read(), {name: founder})
    _remove_zone_rows(store)


def _create_directory(directory: PeerDirectory, config: Config, name: str, raft: str) -> None:
    record = PeerRecord(name, config.zone, config.gateway, secrets.token_hex(8), [name], {name: raft})
    directory.create(record, files_of(certificates.create_authority(record.group_id), name))


def fill(config: Config, rules: GroupRules, directory: Path, rows: Txn | None, members: dict[str, Member]) -> None:
    """Give an empty store the first state of its group."""
    with _opened(config, rules, directory) as replica:
        head = state.Head(applied=FOUNDED_AT, counts=[0] * len(TABLES))
        head.digest = 0
        for place, table in enumerate(TABLES):
            for key, value in rows.scan(table) if rows is not None else ():
                if not _is_of_machine(table, key):
                    coded = state.CODES[table] + key
                    row = state.sealed(coded, value)
                    replica.view().put(coded, row)
                    head.digest += state.checksum(row)
                    head.counts[place] += 1
                    if head.counts[place] % _COMMIT_ROWS == 0:
                        replica.commit()
        state.write_head(replica.view(), head)
        for index in (FOUNDED_AT - 1, FOUNDED_AT):
            replica.put_log(index, 1, regular_entry(b""))
        replica.put_commit_index(FOUNDED_AT)
        replica.put_hard_state(1, replica.identity.peer)
        replica.put_members(membership.encode(Membership(FOUNDED_AT, members), replica.identity))
        replica.commit()


def _remove_zone_rows(store: LocalStore) -> None:
    for table in TABLES:
        while keys := list(
            islice((key for key, _ in store.read().scan(table) if not _is_of_machine(table, key)), _COMMIT_ROWS)
        ):
            with store.transaction() as txn:
                for key in keys:
                    txn.delete(table, key)
            store.commit()
    with store.transaction() as txn:
        txn.delete("meta", _FOUNDING_ROW)


# Joining.


def join(config: Config | WitnessConfig, token_text: str) -> PeerRecord:
    """Make the directory and the empty store of a peer that `zonegw peer add` has invited."""
    with _stopped(config) as (store, _, directory):
        if is_single(store):
            raise ConfigError(
                f"{config.data_dir} is that of a single gateway, whose writes would be lost. Let it send its queue, "
                "then give this peer an empty data_dir"
            )
        token = Token.parse(token_text, "zonegw peer add")
        with claim_of(config.data_dir, token.join) as claim:
            invitation = token.open_as(_fetched(token, claim), Invitation)
        record = invitation.record
        target = replica_directory(config.data_dir)
        if record.is_witness != isinstance(config, WitnessConfig):
            advice = "a witness: add --witness" if record.is_witness else "a gateway: leave --witness out"
            raise ConfigError(f"{record.name} was added as {advice}")
        if isinstance(config, Config):
            check_names(record, config)
        is_repeated = directory.exists and directory.tls.cert.read_bytes() == invitation.files["cert.pem"]
        if not is_repeated and has_store(target):
            raise ConfigError(f"{target} is of an earlier peer: move it away, and {directory.path} too")
        mark(store, GROUP_ROW)
        if not is_repeated:
            directory.create(record, invitation.files)
        if not has_store(target):
            record.make_store(target)
        return record


def _fetched(token: Token, claim: str) -> bytes:
    address = urlsplit(token.urls[0]).netloc
    with closing(http.client.HTTPSConnection(address, timeout=_FETCH_MAX_S, context=token.context())) as connection:
        try:
            connection.request("GET", f"{JOINS_PATH}/{token.join}", headers={HEADER_CLAIM: claim})
            answer = connection.getresponse()
            body = answer.read(1 << 20)
        except (OSError, http.client.HTTPException) as error:
            raise ConfigError(
                f"the gateway that made the token does not answer at {address} ({cause_of(error)}): check the network, "
                "or run `zonegw peer add` again"
            ) from None
    if answer.status != 200:
        raise ConfigError(body.decode(errors="replace")[:300])
    return body


# Recovery.


def rejoin(config: Config | WitnessConfig) -> PeerRecord:
    """Make an empty store for a peer whose disk was lost. It votes again when the others have filled it."""
    with _stopped(config) as (store, _, directory):
        record = directory.read()
        target = replica_directory(config.data_dir)
        check_unfinished(store)
        if has_store(target):
            raise ConfigError(f"{target} has a store. If that is damaged, move it away and run this again")
        mark(store, GROUP_ROW)
        record.make_store(target, recovering=True)
        return record


@dataclass(frozen=True, slots=True)
class Survivor:
    """What a stopped gateway holds: its log ends at `term` and `index`. `others` are the Raft addresses by name.
    Recovery drops the last `doubtful` entries."""

    name: str
    term: int
    index: int
    others: dict[str, str]
    doubtful: int


def survivor(config: Config) -> Survivor:
    """Of several, the one with the highest (term, index) lacks the least."""
    with _stopped(config) as (_, rules, directory), _opened(config, rules, _store_of(config, directory)) as replica:
        return _survivor(replica)


def _store_of(config: Config, directory: PeerDirectory) -> Path:
    if directory.read().is_witness:
        raise ConfigError("a witness has no image data, so a zone can't go on from it: choose a gateway")
    if not has_store(replica_directory(config.data_dir)):
        raise ConfigError(f"{replica_directory(config.data_dir)} is empty: choose a gateway that has its disk")
    return replica_directory(config.data_dir)


def _survivor(replica: PeerStore) -> Survivor:
    last = replica.last_log_entry()
    name = replica.identity.peer
    members = Members(replica, Journal(replica)).effect.members
    if last is None or state.applied_index(replica.view()) < FOUNDED_AT or name not in members:
        raise ConfigError(f"{name} has not received the zone's database yet: choose another gateway")
    others = {other: member.raft for other, member in members.items() if other != name}
    return Survivor(name, last.term, last.log_index, others, len(_doubtful(replica)))


def _doubtful(replica: PeerStore) -> list[LogEntry]:
    """The end of the log, from the first entry that issues an image number and is not known to be committed. Another
    leader may have replaced that entry, and given the number to another image."""
    committed = max(replica.commit_index(), state.applied_index(replica.view()))
    tail = replica.log_after(committed)
    return list(dropwhile(lambda entry: not state.may_change(payload_of(entry.command) or b"", "meta", POOL_ROW), tail))


def _drop_doubtful(replica: PeerStore) -> None:
    """Empty entries take their place: the incarnations of later peers are log indexes, and must rise."""
    if entries := _doubtful(replica):
        replica.delete_log(entries[0].log_index, entries[-1].log_index)
    for command, index, term in entries:
        replica.put_log(index, term, command if payload_of(command) is None else regular_entry(b""))


def recover(config: Config) -> Survivor:
    """Make this gateway the only peer of its group, with its log but for `_doubtful` entries, after a majority is lost
    for good. The others can never connect again. The zone gives up its image numbers: they may have issued more."""
    with (
        _stopped(config) as (store, rules, directory),
        _opened(config, rules, _store_of(config, directory)) as replica,
    ):
        found = _survivor(replica)
        if running := asyncio.run(answering(found.others.values())):
            raise ConfigError(
                f"a peer answers at {', '.join(running)}. If a majority can still be started, start it: then nothing "
                "is lost. If not, stop that peer first"
            )
        with store.transaction() as txn:
            store_identity.forget(txn, is_copy=True)
        store.commit()
        before = Members(replica, Journal(replica)).effect
        own = before.members[found.name]._replace(votes=True)
        removed = before.removed_with({name: max(found.index, before.incarnation(name)) for name in found.others})
        identity = replace(replica.identity, epoch=replica.identity.epoch + 1, peers=(found.name,), joined=False)
        _drop_doubtful(replica)
        replica.put_identity(identity)
        replica.put_members(membership.encode(Membership(found.index, {found.name: own}, removed), identity))
        replica.put_recovering(False)
        replica.put_positions({})
        record = msgspec.structs.replace(directory.read(), epoch=identity.epoch, founders=[found.name])
        directory.rewrite(msgspec.structs.replace(record, raft={found.name: own.raft}))
        replica.commit()
        return found
