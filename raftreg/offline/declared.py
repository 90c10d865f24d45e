"""Creates the store of a peer with static membership, when `raftreg serve` starts; see `raftreg.raft.founding`."""

from __future__ import annotations

import logging
from dataclasses import replace

from raftreg import stored_peer
from raftreg.config import PeerConfig
from raftreg.offline.voter_change import change_store
from raftreg.raft.founding import Bootstrap, Empty, Join
from raftreg.raft.membership import decode
from raftreg.service.logs import STATE_CHANGE
from raftreg.state.encoding.tables import FEATURE_LEVEL
from raftreg.storage.empty_disk import disk_id, forget_disk_id, forget_permit
from raftreg.storage.identity import has_store, initialise_as, read_identity

logger = logging.getLogger(__name__)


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
