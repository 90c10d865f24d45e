"""`raftreg rejoin`: creates an empty store for a peer whose disk was wiped, replaced or rolled back. The peer then
catches up from the others.

Cluster ID, epoch and voter set of the new store come from the other voters, never from the old disk.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import lmdb

from raftreg import errors, stored_peer
from raftreg.client.client import Client
from raftreg.client.configured import tls_options
from raftreg.client.status import PeerStatus
from raftreg.config import PeerConfig
from raftreg.credentials.renewed import WithRenewal
from raftreg.offline.init import InitError
from raftreg.storage.directories import move_aside
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import DATA, WRITE_AHEAD, Identity, initialise, store_path
from raftreg.stored_peer import Configured

_REQUEST_TIMEOUT_S = 15.0  # a peer on a busy machine needs seconds
_MOVED_ASIDE_MAX = 100  # old stores in one directory; more of them point to a faulty disk


def rejoin(configured: Configured, *, replace: bool = False) -> tuple[str, Path | None]:
    """Create an empty store with which a peer rejoins its cluster. Return the cluster ID, and the path to which an old
    store was moved, if any.

    A store that has been used is moved only with `replace`. Raises InitError or StoreError if a check fails; nothing is
    changed then.
    """
    settings = configured.settings
    running = stored_peer.in_use(settings.data_dir)
    empty = None if running else _empty_store(configured)
    if configured.has_store and not replace and empty is None:
        raise StoreError(
            f"{store_path(settings.data_dir)} already holds a registry store. A healthy one needs no rejoin: "
            "`raftreg serve` starts it. If its disk was rolled back or is corrupt, --replace moves it aside"
        )
    if running:
        raise InitError(
            f"{settings.name} is running on {settings.data_dir}, or another process has its database open; "
            "stop it first"
        )
    answers = _query_other_peers(settings)
    status = _newest(settings, answers)
    _check(configured, status)
    if configured.has_store and empty is None and not settings.observer:
        _check_safe_to_replace(configured, answers)
    wanted: dict[str, Any] = {
        "cluster_id": str(status["cluster_id"]),
        "epoch": status["epoch"],
        "peers": tuple(status["voters"]["founders"]),
        "membership_generation": status["voters"]["generation"],
        "previous_peers": tuple(status["voters"]["previous"]),
        "incarnation": status["voters"]["incarnations"].get(settings.name, 1),
    }
    wanted["joined"] = not settings.observer and (
        wanted["incarnation"] > 1 or settings.name not in status["voters"]["founders"]
    )
    if empty is not None and all(getattr(empty, name) == value for name, value in wanted.items()):
        return wanted["cluster_id"], None  # this command was interrupted after its last step
    aside = _move_aside(settings) if configured.has_store else None
    # No quorum has relied on an observer, so it needs no recovery.
    recovering = not settings.observer
    initialise(settings.data_dir, peer=settings.name, observer=settings.observer, recovering=recovering, **wanted)
    return wanted["cluster_id"], aside


def _empty_store(configured: Configured) -> Identity | None:
    """Return the identity of the peer's store if it is as `rejoin` creates it and was never started. Otherwise return
    None.
    """
    if not configured.has_store:
        return None
    try:
        found = stored_peer.read(configured)
    except (StoreError, lmdb.Error):
        return None
    settings = configured.settings
    made_so = found.recovering != settings.observer and found.identity.observer == settings.observer
    return found.identity if found.last == (0, 0) and made_so else None


def _query_other_peers(settings: PeerConfig) -> dict[str, PeerStatus | errors.RegistryError]:
    known = (*settings.api_peers.items(), *stored_peer.learnt_urls(settings).items())
    others = [url for name, url in known if name != settings.name]
    if not others:
        raise InitError(
            f"the configuration of {settings.name} names no other peer that may have the data. If voters were added "
            "later, put their addresses into raft.peers and api.peers; if there are none, `raftreg restore` starts it "
            "from a backup"
        )
    files = WithRenewal(settings.tls, settings.data_dir)
    return asyncio.run(_fetch_statuses(others, tls_options(files) if settings.api_tls else {}))


async def _fetch_statuses(urls: list[str], tls: dict[str, Any]) -> dict[str, PeerStatus | errors.RegistryError]:
    async with Client(urls, deadline_s=_REQUEST_TIMEOUT_S, adaptive=True, **tls) as client:
        return await client.peer_status(_REQUEST_TIMEOUT_S)


def _newest(settings: PeerConfig, answers: dict[str, PeerStatus | errors.RegistryError]) -> PeerStatus:
    """Return the most up-to-date status among the peers' responses. Raises InitError if there is none, or if they come
    from several clusters.
    """
    received = [answer for answer in answers.values() if not isinstance(answer, errors.RegistryError)]
    if not received:
        why = "; ".join(answer.message for answer in answers.values() if isinstance(answer, errors.RegistryError))
        raise InitError(
            f"no other peer of {settings.name}'s cluster responds ({why}). If voters have moved or were replaced, put "
            "the addresses that `raftreg peer list` shows elsewhere into raft.peers and api.peers. Otherwise start "
            "them; only if they are lost for good, use `raftreg recover`"
        )
    clusters = sorted({str(status["cluster_id"]) for status in received})
    if len(clusters) > 1:
        raise InitError(
            f"peers of several clusters respond ({', '.join(clusters)}): correct api.peers in the configuration of "
            f"{settings.name}"
        )
    # A partitioned voter may not know the latest changes of the voters.
    return max(received, key=lambda status: (status["epoch"], status["voters"]["generation"], status["commit"]))


def _check(configured: Configured, status: PeerStatus) -> None:
    settings = configured.settings
    voters = status["voters"]
    names = tuple(sorted([*voters["names"], *voters["learners"]]))
    if not settings.observer and settings.name not in names:
        raise InitError(
            f"{settings.name} is not among the cluster's voters, {', '.join(names)}: delete its directory, or make a "
            "new peer with `raftreg peer add`"
        )
    if names != settings.cluster_peers and names == tuple(voters["founders"]):
        raise InitError(
            f"the cluster's voters are {', '.join(names)}, but {configured.file} names "
            f"{', '.join(settings.cluster_peers)}: correct raft.peers and api.peers first"
        )
    if configured.has_store:
        identity = stored_peer.identity_of(settings)
        if identity is not None and identity.cluster_id != status["cluster_id"]:
            raise InitError(
                f"{settings.data_dir} belongs to cluster {identity.cluster_id}, but the other peers' addresses "
                f"belong to cluster {status['cluster_id']}: correct api.peers"
            )


def _check_safe_to_replace(configured: Configured, answers: dict[str, PeerStatus | errors.RegistryError]) -> None:
    """Refuse to replace an intact store while the cluster has no leader. A new store can't vote before it has caught
    up, and the old store may be needed for a majority.
    """
    if any(not isinstance(answer, errors.RegistryError) and answer.get("leader") for answer in answers.values()):
        return
    if stored_peer.is_intact(configured.settings):
        raise InitError(
            f"the registry has no leader, and a new store of {configured.settings.name} could not help to elect one: "
            "the present one can, and may hold the only other copy of acknowledged writes. Start it and the other "
            "voters, and check their links; if a majority is lost for good, use `raftreg recover`"
        )


def _move_aside(settings: PeerConfig) -> Path:
    path = store_path(settings.data_dir)
    for number in range(1, _MOVED_ASIDE_MAX):
        name = f"{path.name}.replaced-{number}"
        if not path.with_name(name).exists() and not (path / name).exists():
            return move_aside(path / DATA, name, WRITE_AHEAD)
    raise InitError(f"{path.parent} holds too many replaced stores ({path.name}.replaced-*): delete some")
