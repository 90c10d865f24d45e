"""The table of the standard workloads by name. Add new workloads here."""

from __future__ import annotations

from collections.abc import Iterable

from chaos.names import select_by_name
from chaos.workloads.access import AccessRights
from chaos.workloads.backup import Backup
from chaos.workloads.conflict import Conflict
from chaos.workloads.data import Data
from chaos.workloads.feed import Feed
from chaos.workloads.group import GroupLife
from chaos.workloads.ids import Ids
from chaos.workloads.image_set import ImageSet
from chaos.workloads.life import Life
from chaos.workloads.register import Register
from chaos.workloads.registry_images import RegistryImages
from chaos.workloads.servers import Servers
from chaos.workloads.workload import Workload

_ALL: tuple[type[Workload], ...] = (
    Register,
    RegistryImages,
    ImageSet,
    Ids,
    Life,
    Conflict,
    AccessRights,
    Feed,
    Data,
    Backup,
    Servers,
    GroupLife,
)
WORKLOADS = {workload.name: workload for workload in _ALL}


def workloads(names: Iterable[str]) -> list[type[Workload]]:
    """Return the named workloads, or all workloads if `names` is empty."""
    return select_by_name("workload", WORKLOADS, names)
