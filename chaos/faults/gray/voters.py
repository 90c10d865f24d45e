"""One interface for the voters of the registry and of a group, so that a gray fault can hit either."""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

from chaos.cluster.groups.group import Group
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.gray import probes
from chaos.faults.gray.probes import Probe
from chaos.workloads.workload import RunContext


class Voters(Protocol):
    """The voters of one Raft cluster: the registry's, or a group's. Methods that query them block."""

    names: list[str]

    def wait_leader(self) -> str: ...

    def leads(self, name: str) -> bool: ...

    def applied_index(self, name: str) -> int | None:
        """Return the voter's applied log index; None if it does not respond."""
        ...

    def disk_of(self, name: str) -> Path:
        """Return the directory with the voter's database, which a disk fault moves onto a small file system."""
        ...

    def writes(self, site: RunContext) -> Probe:
        """Return a probe that sends writes which need a majority of these voters."""
        ...


class RegistryVoters:
    def __init__(self, cluster: ClusterUnderTest) -> None:
        self._cluster = cluster
        self.names = cluster.peers

    def wait_leader(self) -> str:
        return self._cluster.wait_leader()

    def leads(self, name: str) -> bool:
        status = self._cluster.query_peer(name)
        return status is not None and status["role"] == "leader"

    def applied_index(self, name: str) -> int | None:
        status = self._cluster.query_peer(name)
        return None if status is None else int(status["applied"])

    def disk_of(self, name: str) -> Path:
        return self._cluster.store_of(name)

    def writes(self, site: RunContext) -> Probe:
        return probes.ids(site)


class GroupVoters:
    def __init__(self, group: Group) -> None:
        self._group = group
        self.names = group.peers

    def wait_leader(self) -> str:
        return self._group.wait_leader()

    def leads(self, name: str) -> bool:
        view = self._group.view(name)
        return view is not None and bool(view["leads"])

    def applied_index(self, name: str) -> int | None:
        view = self._group.view(name)
        return None if view is None else int(view["applied"])

    def disk_of(self, name: str) -> Path:
        return self._group.data_dir(name)

    def writes(self, site: RunContext) -> Probe:
        return probes.creates(site, self._group.gateway)
