"""`raftreg peer rewrite`: changes the set of voters, or their addresses, while all peers are stopped.

It runs once on every machine, always with the same full list of voters. The identity (voters, generation, previous
voters) changes in one transaction of the store, then the configuration by a rename. Running it again completes an
interrupted change. `raftreg.raft.voter_set` has the rule that makes every incomplete change safe.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from raftreg import config, stored_peer
from raftreg.config import PeerConfig
from raftreg.credentials import certificates
from raftreg.offline import init as cluster_init
from raftreg.offline.init import InitError, Plan, PlannedPeer
from raftreg.raft.journal import Journal
from raftreg.raft.membership import Members, present_identity
from raftreg.service.settings import absolute_base
from raftreg.storage.directories import fill_directory, is_vacant
from raftreg.storage.durable import replace_file
from raftreg.storage.identity import DATA, Identity, initialise, store_path
from raftreg.storage.store import Store
from raftreg.stored_peer import Configured, StoredPeer


@dataclass(frozen=True)
class Origin:
    """The voter set from which an offline change of voters starts. Its string form is the `--after` argument of
    `raftreg peer rewrite` on the other machines.
    """

    cluster_id: str
    epoch: int
    generation: int
    peers: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.cluster_id}/{self.epoch}/{self.generation}/{','.join(self.peers)}"

    @classmethod
    def parse(cls, text: str) -> Origin:
        """Parse an `--after` argument of the form CLUSTER/EPOCH/GENERATION/PEER,PEER. Raises InitError."""
        parts = text.split("/")
        if len(parts) == 4 and all(part.isascii() and part.isdecimal() for part in parts[1:3]) and parts[3]:
            return cls(parts[0], int(parts[1]), int(parts[2]), tuple(sorted(parts[3].split(","))))
        raise InitError(f"--after {text!r}: write it as the first `raftreg peer rewrite` printed it")


@dataclass(frozen=True)
class Change:
    """The plan of an offline voter change from `origin` to `peers`, for the peers in `directory`.

    If `origin` is None, only addresses change. `given` is true if the command named the origin. `stored` are the peers
    with a store here, and `empty` those without. `copies` have the never-started store from `raftreg init`, because the
    peer itself runs elsewhere; for an added voter that store is replaced.
    """

    directory: Path
    origin: Origin | None
    peers: Sequence[PlannedPeer]
    stored: Sequence[StoredPeer]
    empty: Sequence[Configured]
    given: bool
    copies: Sequence[StoredPeer] = ()

    @property
    def local(self) -> list[PeerConfig]:
        """The configurations of the affected peers in `directory`, except peers whose store from `raftreg init` was
        never started here.
        """
        return [*(peer.settings for peer in self.stored), *(configured.settings for configured in self.empty)]

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted(peer.name for peer in self.peers))

    @property
    def before(self) -> tuple[str, ...]:
        return self.names if self.origin is None else self.origin.peers

    @property
    def added(self) -> list[PlannedPeer]:
        return [peer for peer in self.peers if peer.name not in self.before]

    @property
    def removed(self) -> list[str]:
        return [name for name in self.before if name not in self.names]

    @property
    def kept(self) -> list[str]:
        return [name for name in self.before if name in self.names]

    @property
    def only_updates_copies(self) -> bool:
        """Whether the voters stay the same, and `directory` has only their never-started copies."""
        voter_sets = {peer.identity.peers for peer in self.copies if peer.identity.peer in self.names}
        return self.origin is None and not self.local and voter_sets == {self.names}

    @property
    def added_recover(self) -> bool:
        return new_voters_recover(kept=len(self.kept), voters=len(self.names))

    def is_due(self, peer: StoredPeer) -> bool:
        """Return whether a peer's store must still be changed: the peer remains a voter, and the store has the previous
        voter set.
        """
        return self.origin is not None and _origin_of(peer.identity) == self.origin and peer.identity.peer in self.names


def new_voters_recover(*, kept: int, voters: int) -> bool:
    """Return whether voters that are added offline start as recovering, so that they are not part of a quorum until
    they have caught up.

    They do if the `kept` voters are a majority of the new number of `voters`. Otherwise no leader could be elected, so
    they vote at once, under the rule of `raftreg.raft.voter_set`.
    """
    return 2 * kept > voters


def plan(directory: Path, peers: Sequence[PlannedPeer], origin: Origin | None) -> Change:
    """Plan and validate the change of the stopped peers in `directory` to the voter set `peers`. Raises InitError,
    StoreError, ConfigError.
    """
    cluster_init.check_plan(Plan(peers))
    found = stored_peer.load_peers(directory)
    for configured in found:
        if stored_peer.in_use(configured.settings.data_dir):
            raise InitError(
                f"{configured.settings.name} is running on {configured.settings.data_dir}; stop all peers first"
            )
    names = tuple(sorted(peer.name for peer in peers))
    read = [stored_peer.read(configured) for configured in found if configured.has_store]
    copies = [peer for peer in read if is_unused(peer)]
    stored = _present([peer for peer in read if peer not in copies], names)
    empty = [configured for configured in found if not configured.has_store and configured.settings.name in names]
    start = origin or _common_origin(stored, peers)
    change = Change(directory, start, peers, stored, empty, given=origin is not None, copies=copies)
    _check(change)
    return change


def is_unused(peer: StoredPeer) -> bool:
    """Return whether a peer's store is still as `raftreg init` created it, and was never started."""
    return peer.last == (0, 0) and (peer.identity.epoch, peer.identity.membership_generation) == (1, 1)


def _origin_of(identity: Identity) -> Origin:
    return Origin(identity.cluster_id, identity.epoch, identity.membership_generation, identity.peers)


def _origin_before(identity: Identity) -> Origin:
    """Return the voter set that a store had before its last offline change."""
    generation = identity.membership_generation - 1
    return Origin(identity.cluster_id, identity.epoch, generation, identity.previous_peers)


def _present(stored: list[StoredPeer], names: tuple[str, ...]) -> list[StoredPeer]:
    """Return the stores of current and wanted voters, leaving out peers that earlier changes have removed."""
    if not stored:
        return []
    newest = max(
        (peer.identity for peer in stored), key=lambda identity: (identity.epoch, identity.membership_generation)
    )
    return [peer for peer in stored if peer.identity.peer in (*newest.peers, *names)]


def _common_origin(stored: Sequence[StoredPeer], peers: Sequence[PlannedPeer]) -> Origin | None:
    """Return the voter set from which all these stores start the change, or started it if they are already changed.
    Return None if only the configurations have to change. Raises InitError if the stores disagree.
    """
    names = tuple(sorted(peer.name for peer in peers))
    wanted = {peer.name: (peer.raft, peer.api) for peer in peers}
    # Generations whose log records different addresses. Those override the configuration until the next generation.
    moved = {
        peer.identity.membership_generation
        for peer in stored
        if any(wanted.get(name, addresses) != addresses for name, addresses in peer.addresses.items())
    }
    origins: dict[Origin | None, str] = {}
    for peer in stored:
        identity = peer.identity
        if identity.peers != names or identity.membership_generation in moved:
            origins[_origin_of(identity)] = identity.peer
        else:
            origins[_origin_before(identity) if identity.previous_peers else None] = identity.peer
    if None in origins and len({_origin_of(peer.identity) for peer in stored}) == 1:
        # The stores differ only in that some have missed an online change, which completed the last offline change.
        return None
    if len(origins) > 1:
        listed = "; ".join(f"{name}: {origin or 'this set, from the start'}" for origin, name in origins.items())
        raise InitError(
            f"these directories do not belong to one voter set ({listed}). Move away those that are not a peer's "
            "current directory, or name the set to start from with --after"
        )
    return next(iter(origins), None)


def _check(change: Change) -> None:
    """Validate a voter change, and raise InitError if it would be unsafe or could not be completed."""
    if change.only_updates_copies:
        return
    if not change.given and not change.stored and change.copies:
        names = ", ".join(peer.identity.peer for peer in change.copies)
        raise InitError(
            f"{change.directory} has {names} as `raftreg init` made them: they were never started here. Run the "
            "command first on a machine where a peer has run, with that peer's directory: it prints the command for "
            "this machine"
        )
    if not change.given and not change.stored:
        raise InitError(
            f"{change.directory} has no peer with a store; run the command first on a machine that has one: it prints "
            "the command for this machine"
        )
    if 2 * len(change.kept) <= len(change.before):
        raise InitError(
            f"of the present voters {', '.join(change.before)} only {', '.join(change.kept) or 'none'} would stay, "
            "which is not a majority: committed entries could be lost. Change in several steps, or, if the others are "
            "lost for good, use `raftreg recover`"
        )
    _check_votes(change)
    for peer in change.stored:
        _check_stored(change, peer)
    # `carry_out` creates new stores first. So if all remaining voters are already changed, a missing store was lost
    # afterwards.
    staying = [peer for peer in change.stored if peer.identity.peer in change.names]
    complete = not change.given and bool(staying) and not any(map(change.is_due, staying))
    for configured in change.empty:
        if configured.settings.name in change.kept or complete:
            raise InitError(
                f"{configured.settings.data_dir} has lost its store: run `raftreg peer rewrite` on the other peers' "
                "directories only, start them, and then run `raftreg rejoin` on this one"
            )


def _check_votes(change: Change) -> None:
    """Refuse a change if lost voters leave too few to elect a leader while the added voters can't vote yet.

    A voter counts as lost if its directory is missing here. So the check is skipped with `--after`, or with fewer than
    two remaining voters on this machine.
    """
    here = [settings.name for settings in change.local if settings.name in change.kept]
    lost = ", ".join(name for name in change.kept if name not in here)
    # On a machine with a single peer, the others are on theirs. --after is for further machines.
    if change.given or not change.added or not change.added_recover or len(here) < 2 or not lost:
        return
    if 2 * len(here) <= len(change.names):
        raise InitError(
            f"{change.directory} has no directory of {lost}. New voters vote only after they have caught up, so the "
            f"present ones must elect a leader of {len(change.names)} voters, and {', '.join(here)} are too few. "
            f"Replace what is lost first: name {len(change.before)} voters, without {lost}. If {lost} is on another "
            "machine, begin there: the command prints the one for this machine"
        )


def _check_stored(change: Change, peer: StoredPeer) -> None:
    identity = peer.identity
    origin = change.origin
    if origin is None:
        return
    if _origin_of(identity) == origin:
        if peer.uncertain and not change.given:
            raise InitError(
                f"{identity.peer} does not know whether its last change of the voters was committed. Compare the last "
                "log entries with `raftreg peer list --offline` on every machine, and begin with the peer that has the "
                f"highest term, and among those the highest index. If that is {identity.peer}, add --after {origin}"
            )
        if peer.recovering and identity.peer in change.kept:
            raise InitError(
                f"{identity.peer} is recovering: start the present voters and let it catch up first, or leave it out"
            )
        if not peer.settled:
            raise InitError(
                f"{identity.peer} has not finished the previous change of voters (generation "
                f"{identity.membership_generation}). Run that earlier `raftreg peer rewrite` on a majority of "
                f"{', '.join(identity.previous_peers)}, and start the peers. Once they have connected, stop them and "
                "repeat this command"
            )
    elif identity.peers != change.names or _origin_before(identity) != origin:
        raise InitError(
            f"{peer.settings.data_dir} has the voter set {_origin_of(identity)}, but the change starts from {origin}: "
            "it is not a peer's current directory, or missed a change. Move its `store` away; while the others run, "
            "`raftreg rejoin` makes a new one"
        )


def check_peers_stopped(change: Change) -> None:
    """Check that all peers are stopped: raise InitError if a program listens at an old or new address."""
    addresses = [address for peer in change.peers for address in (peer.raft, peer.api)]
    for settings in change.local:
        addresses += addresses_of(settings)
    answering = asyncio.run(cluster_init.addresses_in_use(dict.fromkeys(addresses)))
    if answering:
        raise InitError(
            f"a program is listening at {', '.join(answering)}: stop all peers first, old and new ones. If that is "
            "not a peer of this cluster, --offline skips this check"
        )


def addresses_of(settings: PeerConfig) -> list[str]:
    """Return the Raft and API addresses of all peers in a configuration, as HOST:PORT."""
    return [*settings.raft_peers.values(), *(url.split("://")[-1].rstrip("/") for url in settings.api_peers.values())]


def carry_out(change: Change) -> list[str]:
    """Apply an offline voter change to the peers in its directory. Return the names of the added peers that got a new
    directory, or whose unused store was replaced.

    New stores are created before old ones are changed, so that a repeated command recognizes an interrupted change and
    creates the missing stores.
    """
    made = _make_added(change) + _make_anew(change)
    for configured in change.empty:
        if configured.settings.name in change.names:
            _make_store(change, configured.settings)
            rewrite(configured, change.peers)
    for peer in change.stored:
        if change.is_due(peer):
            with stored_peer.writable(peer.settings) as store:
                change_store(store, change.names)
        if peer.identity.peer in change.names:
            rewrite(peer.configured, change.peers, peer.addresses.get(peer.identity.peer, ()))
    for peer in change.copies:
        if peer.identity.peer in change.names:
            rewrite(peer.configured, change.peers)  # commands use it to find the registry
    return made


def _make_anew(change: Change) -> list[str]:
    """Replace the never-started stores of added voters, which belong to an earlier voter set. Return the voters'
    names.
    """
    added = {peer.name for peer in change.added}
    outdated = [peer for peer in change.copies if peer.identity.peer in added] if _is_due(change) else []
    for peer in outdated:
        (store_path(peer.settings.data_dir) / DATA).unlink()
        _make_store(change, peer.settings)
    return [peer.identity.peer for peer in outdated]


def _is_due(change: Change) -> bool:
    return change.given or any(change.is_due(peer) for peer in change.stored)


def _make_added(change: Change) -> list[str]:
    missing = [peer for peer in change.added if is_vacant(change.directory / peer.name, config.FILE_NAME)]
    if not _is_due(change) or not missing or not has_authority(change.directory):
        return []
    authority = certificates.load_authority(change.directory)
    for peer in missing:
        with fill_directory(change.directory / peer.name, config.FILE_NAME) as unfinished:
            _make_store(change, cluster_init.make_directory(unfinished, peer, change.peers, authority))
    return [peer.name for peer in missing]


def has_authority(directory: Path) -> bool:
    """Return whether a directory has the certificate authority's private key."""
    return (directory / "ca.key").is_file()


def _make_store(change: Change, settings: PeerConfig) -> None:
    origin = change.origin
    assert origin is not None
    initialise(
        settings.data_dir,
        cluster_id=origin.cluster_id,
        peer=settings.name,
        peers=change.names,
        epoch=origin.epoch,
        recovering=change.added_recover,
        membership_generation=origin.generation + 1,
        previous_peers=origin.peers,
    )


def change_store(store: Store, names: Iterable[str], first_disks: tuple[str, ...] = ()) -> None:
    """Set the voters in a stopped peer's store to `names`, and begin the next membership generation, in one
    transaction.
    """
    identity = present_identity(store)
    names = tuple(sorted(names))
    members = Members(store, Journal(store)).effect
    gone = {name: member.incarnation for name, member in members.members.items() if name not in names}
    positions = {name: position for name, position in store.positions().items() if name in names}
    store.put_identity(
        replace(
            identity,
            peers=names,
            membership_generation=identity.membership_generation + 1,
            previous_peers=identity.peers,
            first_disks=first_disks,
        )
    )
    # An added voter may reuse the name of a removed machine, and must not count as removed.
    removed = members.removed_with(gone)
    store.put_removed({name: last for name, last in removed.items() if name in members.voters or name not in names})
    store.put_positions(positions)
    store.commit()


def rewrite(configured: Configured, peers: Sequence[PlannedPeer], logged: Sequence[str] = ()) -> None:
    """Put the new addresses into a peer's configuration, atomically; its other settings are kept.

    `logged` are the peer's own addresses in its log. After `raftreg peer move`, it listens on these.
    """
    file = configured.file
    settings = configured.settings
    own = next(peer for peer in peers if peer.name == settings.name)
    scheme = "https" if settings.api_tls else "http"
    raft_before = settings.raft_peers.get(own.name)
    api_before = settings.api_peers.get(own.name, "").split("://")[-1].rstrip("/")
    changed = replace(
        settings,
        # A listener that differs from the address that others dial (0.0.0.0, or behind a proxy) is left as it is.
        raft_listen=own.raft if settings.raft_listen in (raft_before, *logged) else settings.raft_listen,
        api_listen=own.api if settings.api_listen in (api_before, *logged) else settings.api_listen,
        raft_peers={peer.name: peer.raft for peer in peers},
        api_peers={peer.name: f"{scheme}://{peer.api}" for peer in peers},
    )
    replace_file(file, config.render(changed, absolute_base(file.parent)))
