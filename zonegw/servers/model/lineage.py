"""The links between a restored server and its *ancestors*, the servers from which it was restored.

A server's tags name its ancestors, and its backups repeat them. Tenants can edit both, so links count only within one
project.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from raftreg.model.recovery_points import newest_first
from zonegw.servers.model.backups import Series


def _restored_s(series: Series) -> float:
    """Return when a server was restored. If its description lacks that time, its oldest backup stands in."""
    description = series.description()
    if description and description.restored_s:
        return description.restored_s + 1  # Nova rounds down
    return series.backups[-1].taken_s if series.backups else math.inf


def follows(later: Series, earlier: Series) -> bool:
    """Return whether `later` was restored after the last backup of `earlier`. Otherwise both servers have run."""
    return earlier.backups[0].taken_s < _restored_s(later)


class Lineage:
    """The ancestors and descendants among the servers of `project`. Series of other projects are ignored.

    `tagged` has the ancestors of existing servers by their IDs. Such a server may have no backup yet.
    """

    def __init__(
        self, project: str, all_series: Iterable[Series], tagged: Mapping[str, Sequence[str]] | None = None
    ) -> None:
        self._project = project
        self._series = {series.server: series for series in all_series if series.project == project}
        self._ancestors = {server: set(series.ancestors()) for server, series in self._series.items()}
        for server, ancestors in (tagged or {}).items():
            self._ancestors.setdefault(server, set()).update(ancestors)
        self._descendants: dict[str, list[str]] = defaultdict(list)
        for server, ancestor_ids in self._ancestors.items():
            ancestor_ids.discard(server)
            for ancestor in ancestor_ids:
                self._descendants[ancestor].append(server)

    def series_of(self, server: str) -> Series:
        return self._series.get(server) or Series(self._project, server, [])

    def ancestors(self, server: str) -> list[Series]:
        """Return the server's ancestors that have backups."""
        return [self._series[key] for key in sorted(self._ancestors.get(server, set()) & self._series.keys())]

    def descendants(self, server: str) -> list[Series]:
        return list(map(self.series_of, self._descendants.get(server, ())))

    def history(self, server: str) -> Series:
        """Return the server's series with the backups that it inherits: each ancestor's, until it was restored."""
        own = self.series_of(server)
        ancestors = self.ancestors(server)
        backups = list(own.backups)
        for ancestor in ancestors:
            heirs = (heir for heir in (own, *ancestors) if ancestor.server in self._ancestors[heir.server])
            until_s = min(map(_restored_s, heirs))
            backups += [backup for backup in ancestor.backups if backup.taken_s < until_s]
        return replace(own, backups=newest_first(backups))
