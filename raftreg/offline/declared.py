"""The first start of a voter: the operator's permit for it, and with static membership the creation of its store.

See `raftreg.raft.founding`.
"""

from __future__ import annotations

import logging
from dataclasses import replace

from raftreg import stored_peer
from raftreg.config import PeerConfig
from raftreg.offline.voter_change import change_store, is_unused
from raftreg.raft.founding import Bootstrap, Empty, Join
from raftreg.raft.membership import decode
from raftreg.service.logs import STATE_CHANGE
from raftreg.state.encoding.tables import FEATURE_LEVEL
from raftreg.storage.empty_disk import disk_id, forget_disk_id, forget_permit, grant_permit, has_permit, permit_file
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import has_store, initialise_as, read_identity
from raftreg.stored_peer import Configured

logger = logging.getLogger(__name__)


def request_bootstrap(configured: Configured) -> bool:
    """Permit a voter without data to begin a new registry once. Return False if it has data. Raises StoreError."""
    config = configured.settings
    if config.observer:
        raise StoreError(f"{config.name} is an observer; run this command for a voter")
    if configured.has_store:
        if config.declared or not _is_as_initialised(config):
            return False
    elif not config.declared:
        raise StoreError(
            f"{config.data_dir} has no store. Run `raftreg rejoin` if the other peers run, `raftreg restore` if all "
            "data are lost, or `raftreg init` in a new directory for a new registry"
        )
    elif config.name != config.cluster_peers[0]:
        raise StoreError(f"only the peer whose name sorts first bootstraps: run this at {config.cluster_peers[0]}")
    grant_permit(config.data_dir)
    return True


def use_permit(config: PeerConfig) -> None:
    """Delete the permit that `raftreg init` wrote beside a voter's empty store, before that store is used.

    Raises StoreError if it has expired or is a copy: the directory may have been copied again to replace a lost disk.
    """
    data_dir = config.data_dir
    if not permit_file(data_dir).exists() or not has_store(data_dir):
        return
    if not has_permit(data_dir) and _is_as_initialised(config):
        raise StoreError(
            f"{data_dir} is a copy of what `raftreg init` wrote, or over a day old. If {config.name} has never run, "
            f"run `raftreg bootstrap {data_dir}`. Don't if it has: the registry could issue the same IDs again; run "
            "`raftreg rejoin --replace` if the other peers run, or else `raftreg restore`"
        )
    forget_permit(data_dir)


def _is_as_initialised(config: PeerConfig) -> bool:
    if stored_peer.in_use(config.data_dir):
        return False
    stored = stored_peer.read(Configured(config.data_dir, config))
    return is_unused(stored) and not stored.recovering


def prepare_start(config: PeerConfig) -> Empty | None:
    """Check at startup whether a peer with static membership must still bootstrap or join a cluster. If so, return the
    response that it gives to the other voters' bootstrap queries.

    If its store is ready, delete the leftover bootstrap files and return None. Raises StoreError.
    """
    has_data = has_store(config.data_dir)
    if has_data and not _must_grow(config):
        forget_disk_id(config.data_dir)
        forget_permit(config.data_dir)
        return None
    return Empty(disk_id(config.data_dir), config.cluster_peers, config.raft_peers[config.name], has_data)


def _must_grow(config: PeerConfig) -> bool:
    """Return whether a single voter's store, as after a restore, must be extended to all configured voters. It must not
    if the log has changed the membership, or if the voter may have lost entries.
    """
    if len(config.raft_peers) == 1 or read_identity(config.data_dir).peers != (config.name,):
        return False
    with stored_peer.opened(config) as store:
        return decode(store.members(), store.identity) is None and not store.recovering()


def make_store(config: PeerConfig, decision: Bootstrap | Join) -> None:
    """Carry out the decision to bootstrap or join: create the store, or extend a single voter's store to all configured
    voters. Raises StoreError.
    """
    if isinstance(decision, Join):
        initialise_as(config.data_dir, decision.identity, recovering=decision.recovering)
    elif has_store(config.data_dir):
        with stored_peer.writable(config) as store:
            change_store(store, config.cluster_peers, decision.identity.first_disks)
    else:
        initialise_as(config.data_dir, replace(decision.identity, initial_level=FEATURE_LEVEL))
    forget_disk_id(config.data_dir)
    forget_permit(config.data_dir)
    if isinstance(decision, Bootstrap):
        action = "bootstrapped"
    elif decision.recovering:
        action = "rejoined"
    else:
        action = "joined"
    logger.info(
        "%s has %s cluster %s", config.name, action, read_identity(config.data_dir).cluster_id, extra=STATE_CHANGE
    )
