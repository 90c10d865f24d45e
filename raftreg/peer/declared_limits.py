"""The limits of the registry that ordinary use can reach over time, for the status and the alert `LimitNear`."""

from __future__ import annotations

from raftreg.peer.census import Census, Zones
from raftreg.peer.peer import Peer
from raftreg.service.limit_use import Limit, Use
from raftreg.state import limits, queries
from raftreg.state.copies import replication
from raftreg.state.encoding.tables import METADEFS, View, prefix_end, read_shared_head
from raftreg.state.validators import definitions, rule_format
from raftreg.state.zones import revocations


def declared_limits(peer: Peer, zones: Census[Zones]) -> list[Limit]:
    """Return the limits of the replicated state and of this peer. `zones` counts the gateways in the background."""
    view = peer.reads.view
    settings = peer.config.limits
    return [
        Limit(
            "database_bytes",
            "bytes of the database",
            lambda: Use(peer.store.used_bytes(), settings.db_soft_limit_bytes),
            refused="writes that add data are refused",
            remedy="delete images, or raise limits.db_soft_limit_bytes",
        ),
        Limit(
            "image_numbers",
            "image numbers of this epoch",
            lambda: _use_of_numbers(view()),
            refused="new images and IDs are refused",
            remedy="begin a new epoch with `raftreg recover`",
        ),
        Limit(
            "zones",
            "zones",
            lambda: Use(queries.zones_in_use(view()), limits.ZONES_MAX),
            refused="new zones are refused",
            remedy="retire unused zones with `raftreg zone retire`",
        ),
        Limit(
            "gateways_per_zone",
            "gateway names",
            lambda: _use_of_gateway_names(zones.latest()),
            refused="gateways with a new name are refused",
            remedy="run `raftreg certificate revoke gateway NAME` for the unused names",
        ),
        Limit(
            "revocations",
            "revoked names",
            lambda: _use_of_revocations(view()),
            refused="certificates with other names can't be revoked",
            remedy="reuse the names in `raftreg certificate list`, a gateway's in its own zone",
        ),
        Limit(
            "replication_rules",
            "replication rules",
            lambda: Use(len(replication.rules_of(view())), rule_format.RULES_MAX),
            refused="new rules are refused",
            remedy="merge or delete rules",
        ),
        Limit(
            "metadef_namespaces",
            "namespaces of metadata definitions",
            lambda: Use(view().count(METADEFS, prefix_end(METADEFS)), definitions.METADEFS_MAX),
            refused="new namespaces are refused",
            remedy="delete unused namespaces",
        ),
        Limit(
            "connections",
            "connections",
            lambda: Use(peer.connections.open, peer.connections.open_max),
            refused="idle connections are closed, and further ones wait",
            remedy="raise limits.connections_max and the limit of open files, or add observers",
        ),
        Limit(
            "observers",
            "links to observers",
            lambda: Use(len(peer.raft.observers), settings.observers_max),
            refused="further observers can't connect",
            remedy="raise limits.observers_max",
        ),
    ]


def _use_of_numbers(view: View) -> Use:
    head = read_shared_head(view)
    return Use((head.next_id - 1) % limits.EPOCH_IDS, limits.EPOCH_IDS - 1)


def _use_of_gateway_names(zones: Zones | None) -> Use | None:
    if zones is None:
        return None
    names, zone = zones.most_gateways
    return Use(names, limits.GATEWAYS_PER_ZONE_MAX, f"the zone '{zone}'")


def _use_of_revocations(view: View) -> Use:
    return Use(revocations.count_revocations(view), limits.REVOKED_NAMES_MAX)
