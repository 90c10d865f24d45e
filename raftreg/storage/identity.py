"""Which cluster and peer a store belongs to, and the creation of stores with such an identity."""

from __future__ import annotations

import dataclasses
import secrets
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

import lmdb
import msgpack

from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from raftreg.service import mapped_file
from raftreg.storage.durable import build_atomically, sync_directory
from raftreg.storage.errors import DAMAGE, StoreError, damaged
from raftreg.storage.program import REGISTRY, Program
from raftreg.storage.records import seal, unseal

FORMAT = 1
"""The format of a store whose LMDB environment holds everything."""
FORMAT_WITH_WRITE_AHEAD = 2
"""The format of a store whose peer runs or has crashed. It is incomplete without its write-ahead file."""
NAMED_DATABASES_MAX = 16
DATA = "data.mdb"
"""The file in which LMDB keeps an environment."""
WRITE_AHEAD = "data.wal"
"""The file beside `DATA` with the changes since LMDB's last commit (`raftreg.storage.write_ahead`)."""

# Keys of the rows in `meta` with which a store is created.
IDENTITY = b"identity"
RECOVERING = b"recovering"


@dataclass(frozen=True)
class Identity:
    """The record of which cluster and peer a store belongs to.

    `initialise` writes it, and every start checks it. `raftreg peer rewrite` and `raftreg recover` replace it while the
    peer is stopped, which begins a new membership generation.

    `peers` are the voters with which that generation began, and `previous_peers` those before it
    (`raftreg.raft.voter_set`). A peer that `joined` was added later. `incarnation` distinguishes machines that reuse a
    name (`raftreg.raft.membership`). `initial_level` is the feature level with which a new cluster begins.
    `first_disks` are the disk IDs at bootstrap (`raftreg.raft.founding`).
    """

    format: int
    cluster_id: str
    epoch: int
    peer: str
    peers: tuple[str, ...]
    store_id: str
    membership_generation: int = 1
    observer: bool = False
    previous_peers: tuple[str, ...] = ()
    joined: bool = False
    incarnation: int = 1
    initial_level: int = FEATURE_LEVEL_MIN
    first_disks: tuple[str, ...] = ()


def initialise(
    data_dir: Path,
    *,
    cluster_id: str,
    peer: str,
    peers: Iterable[str],
    epoch: int = 1,
    recovering: bool = False,
    membership_generation: int = 1,
    observer: bool = False,
    previous_peers: Iterable[str] = (),
    joined: bool = False,
    incarnation: int = 1,
    initial_level: int = FEATURE_LEVEL_MIN,
) -> Identity:
    """Create an empty store. With `recovering` the peer does not vote or stand for election until it has caught up.

    Raises StoreError when the directory already holds a store.
    """
    identity = Identity(
        FORMAT,
        cluster_id,
        epoch,
        peer,
        tuple(sorted(peers)),
        "",
        membership_generation,
        observer,
        tuple(sorted(previous_peers)),
        joined,
        incarnation,
        initial_level,
    )
    return initialise_as(data_dir, identity, recovering=recovering)


def initialise_as(data_dir: Path, like: Identity, *, recovering: bool = False) -> Identity:
    """Create an empty store with the identity `like` and a new `store_id`, and return that identity. Raises
    StoreError.
    """
    identity = dataclasses.replace(like, store_id=secrets.token_hex(8))
    peer = identity.peer
    observer = identity.observer
    joined = identity.joined
    if observer and peer in identity.peers:
        raise StoreError(f"{peer!r} is one of the cluster's voters; an observer needs a name of its own")
    if not observer and not joined and peer not in identity.peers:
        raise StoreError(f"peer {peer!r} is not one of the cluster's peers {', '.join(identity.peers)}")
    with new_store(data_dir) as unfinished:
        path = store_path(unfinished)
        path.mkdir()
        with lmdb.open(str(path), max_dbs=NAMED_DATABASES_MAX, map_size=1 << 24) as env:
            meta = env.open_db(b"meta")
            with env.begin(write=True) as txn:
                rows = {IDENTITY: asdict(identity), **({RECOVERING: True} if recovering else {})}
                for key, value in rows.items():
                    txn.put(key, seal(key, msgpack.packb(value)), db=meta)
    return identity


@contextmanager
def new_store(data_dir: Path) -> Iterator[Path]:
    """Yield a temporary data directory in which to build a store, and move the store atomically to `data_dir` when the
    block ends. Raises StoreError if `data_dir` already holds a store.
    """
    path = store_path(data_dir)
    if has_store(data_dir):
        raise StoreError(
            f"{path} already holds a registry store; a cluster is initialised once. To replace the disk of a peer, "
            "move this directory away and run `raftreg rejoin`."
        )
    path.mkdir(parents=True, exist_ok=True)
    path.chmod(0o700)
    (path / "lock.mdb").touch()  # create it as the store's owner; otherwise the first reader would own it
    # Only the file moves, not its directory, which may be a mount point.
    with build_atomically(path / DATA, f"{store_path(Path())}/{DATA}") as unfinished:
        yield unfinished
    for directory in (path.parent, path.parent.parent):
        sync_directory(directory)


def store_path(data_dir: Path) -> Path:
    """Return the directory of the LMDB environment in a data directory."""
    return Path(data_dir) / "store"


def has_store(data_dir: Path) -> bool:
    """Return whether a data directory holds a store. A store that is still being built does not count."""
    return (store_path(data_dir) / DATA).exists()


def check_content(path: Path, program: Program = REGISTRY) -> None:
    """Raise StoreError if the LMDB data file is empty, because LMDB would treat it as a new database."""
    if not (path / DATA).stat().st_size:
        raise damaged(None, path, f"{DATA} is empty", program)


def read_identity(data_dir: Path) -> Identity:
    """Read the identity of a store, even while its peer runs. Raises StoreError if the store is missing or corrupt."""
    path = store_path(data_dir)
    if not has_store(data_dir):
        raise StoreError(f"{path} holds no registry store")
    check_content(path)
    try:
        with lmdb.open(
            str(path),
            max_dbs=NAMED_DATABASES_MAX,
            readonly=True,
            create=False,
            map_size=mapped_file.reader_map_bytes(path),
        ) as env:
            mapped_file.pad_truncated(env, path)
            meta = env.open_db(b"meta", create=False)
            with env.begin() as txn:
                row = txn.get(IDENTITY, db=meta)
        if row is None:
            raise StoreError(f"{path} is an LMDB environment but not a registry store")
        return identity_from_row(unseal(IDENTITY, bytes(row)), path)
    except DAMAGE as error:
        raise damaged(None, path, str(error)) from error


def identity_from_row(row: bytes, path: Path) -> Identity:
    """Decode the identity row of the store in `path`. Raises StoreError if it has a newer format than this release
    reads.
    """
    fields = msgpack.unpackb(row)
    if fields["format"] > FORMAT_WITH_WRITE_AHEAD:
        raise StoreError(
            f"{path} was written by a newer release (format {fields['format']}, this release reads up to "
            f"{FORMAT_WITH_WRITE_AHEAD}); start that release, or a newer one, on it."
        )
    fields["format"] = FORMAT  # whether the write-ahead file is in use is no part of the identity
    # A later release may add fields in the same format, and this release may be started on its store again.
    known = {field.name: fields[field.name] for field in dataclasses.fields(Identity) if field.name in fields}
    lists = {name: tuple(fields.get(name, ())) for name in ("peers", "previous_peers", "first_disks")}
    return Identity(**{**known, **lists})
