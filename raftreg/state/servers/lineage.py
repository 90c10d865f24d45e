"""Links restored servers to their *ancestors*, the servers from which they were restored, for the server report.

Tenants can edit the list of ancestors. But a server's key includes its project, so no link leaves the project.
"""

from __future__ import annotations

from itertools import chain, islice

from raftreg.model.recovery_points import disk_of
from raftreg.model.server_description import ancestors_in
from raftreg.state.encoding.tables import SERVERS, View
from raftreg.state.schema import Relation
from raftreg.state.servers import rows
from raftreg.state.servers.links import Links
from raftreg.state.servers.verdicts import Verdict

ANCESTORS = Links(SERVERS + b"n", SERVERS + b"o")
# The report evaluates each relative of each server on a page.
_DESCENDANTS_MAX = 8


def claimed_ancestors(verdict: Verdict) -> set[bytes]:
    """Return the keys of the ancestors that the server's newest backup and its recovery point name."""
    server, project = verdict.server
    roots = (image for image in (*verdict.latest, *verdict.point) if disk_of(image)[0] == 1)
    ids = {ancestor for root in roots for ancestor in ancestors_in(root["properties"], root["created_at"] / 1e6)}
    return {rows.key_of((ancestor, project)) for ancestor in ids - {server}}


def relatives(view: View, key: bytes) -> dict[bytes, Relation]:
    """Return the keys of the server's ancestors, its descendants, and the other descendants of its ancestors."""
    ancestors = sorted(ANCESTORS.targets(view, key))
    siblings = chain.from_iterable(ANCESTORS.sources(view, ancestor) for ancestor in ancestors)
    related: dict[bytes, Relation] = dict.fromkeys(islice(siblings, _DESCENDANTS_MAX), "sibling")
    related.update(dict.fromkeys(islice(ANCESTORS.sources(view, key), _DESCENDANTS_MAX), "descendant"))
    related.update(dict.fromkeys(ancestors, "ancestor"))
    related.pop(key, None)
    return related
