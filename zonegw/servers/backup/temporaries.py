"""The snapshots, volumes and empty images that exist only during a backup.

They belong to the operator's project, so they take no tenant's quota, and no tenant can forge one. Those of one attempt
have the same name, which says which process uses them for which server. They are abandoned once that process has ended.
Only its own machine can see that, so the process also renews a lease in the metadata of its snapshots.
"""

import os
import re
import secrets
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from raftreg.model.server_disks import TEMPORARY
from zonegw.servers import processes
from zonegw.servers.cloud import CINDER, GATEWAY, Cloud, Document, seconds_of
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.volumes import cinder
from zonegw.servers.volumes.cinder import Quota

RENEW_EVERY_S = 60
# It outlasts several renewals that fail, and the difference between two clocks.
LEASE_S = 600
_RENEWED = "zonegw_renewed"
# Nova puts a phrase around the name, which it may translate.
_NAME = re.compile(r"zonegw-temporary\.(?P<server>[0-9a-f-]{36})\.(?P<machine>\w{16})\.(?P<pid>\d{1,7})\.\w{8}")


@dataclass(frozen=True)
class Temporary:
    """`kind` is `image`, `volume` or `snapshot`. `shown` is the service's document."""

    kind: str
    name: str
    server: str
    shown: Document

    @property
    def title(self) -> str:
        return f"temporary {self.kind} {self.shown['id']} ({self.shown['status']})"

    @property
    def renewed_s(self) -> float:
        renewed = self.shown["metadata"].get(_RENEWED, "") if self.kind == "snapshot" else ""
        return int(renewed) if renewed.isdecimal() else seconds_of(self.shown["created_at"])


def _has_ended(name: str) -> bool:
    parts = _NAME.fullmatch(name)
    return parts is not None and processes.has_ended(parts["machine"], int(parts["pid"]))


class Temporaries:
    """For one run. Methods may be called from any thread, and raise ServerError."""

    def __init__(self, cloud: Cloud) -> None:
        self._cloud = cloud
        self._own: dict[str, bool] = {}
        """The names of this run, each with whether it is in use."""
        self._queue, self._released = threading.Lock(), threading.Condition()
        self._free: Quota = Counter()
        self._holders = 0

    @contextmanager
    def naming(self, server: str) -> Iterator[str]:
        """Yield a new name. After the block, all that has it is abandoned."""
        name = f"zonegw-temporary.{server}.{processes.machine()}.{os.getpid()}.{secrets.token_hex(4)}"
        self._own[name] = True
        try:
            yield name
        finally:
            self._own[name] = False

    @contextmanager
    def reserving(self, needs: Quota) -> Iterator[None]:
        """Wait until the quota suffices for a whole backup, or the run has no other. Without this, all servers could
        hold snapshots, and none could get its volume."""
        with self._queue, self._released:
            self._released.wait_for(lambda: not self._holders or cinder.fits(needs, self._free))
            if not self._holders:
                self._free = cinder.free_quota(self._cloud, self._cloud.project)
            taken = {key: needs[key] for key in self._free}
            self._free.subtract(taken)
            self._holders += 1
        try:
            yield
        finally:
            with self._released:
                self._free.update(taken)
                self._holders -= 1
                self._released.notify()

    def listed(self, *kinds: str) -> list[Temporary]:
        """Return those of all runs; by default of all kinds."""
        cloud, found = self._cloud, []
        for kind in kinds or ("image", "volume", "snapshot"):
            if kind == "image":
                rows = cloud.each(GATEWAY, "v2/images", "images", owner=cloud.project, **TEMPORARY)
            else:  # without `all_tenants`, Cinder lists only the token's project
                rows = cloud.each(CINDER, f"{kind}s/detail", f"{kind}s")
            for row in rows:
                is_possible = {"image": not row["size"], "volume": row.get("snapshot_id"), "snapshot": True}[kind]
                if is_possible and (parts := _NAME.search(row["name"] or "")):
                    found.append(Temporary(kind, parts[0], parts["server"], row))
        return found

    def in_use(self, found: list[Temporary]) -> set[str]:
        """Return the names that are not abandoned."""
        leased = {part.name for part in found if self._cloud.now_s() - part.renewed_s < LEASE_S}
        names = {part.name for part in found}
        return {name for name in names if self._own.get(name, name in leased and not _has_ended(name))}

    def are_used_by_others(self) -> bool:
        return bool(self.in_use(self.listed("snapshot")) - {*self._own})

    def renew(self, snapshot: str) -> None:
        body = {"metadata": {_RENEWED: str(int(self._cloud.now_s()))}}
        with suppress(Refused):
            self._cloud.ask(CINDER, "POST", f"snapshots/{snapshot}/metadata", body)

    def collect(self, found: list[Temporary]) -> list[Temporary]:
        """Return the abandoned ones among `found`, and begin those of their deletes that are possible now."""
        used = self.in_use(found)
        abandoned = [part for part in found if part.name not in used]
        self._delete(abandoned)
        return abandoned

    def remove_abandoned(self, timeout_s: float, name: str | None = None) -> list[Temporary]:
        """Return what is left after the time."""
        left: list[Temporary] = []
        for _ in poll(timeout_s):
            if not (left := self.collect([part for part in self.listed() if name in (None, part.name)])):
                break
        return left

    def remove_own(self, is_meant: Callable[[Temporary], bool], waiting: Iterator[object]) -> None:
        """Remove a part of what this run still uses."""
        for _ in waiting:
            if not (found := [part for part in self.listed() if part.name in self._own and is_meant(part)]):
                return
            if failed := [part for part in found if part.shown["status"] == "error_deleting"]:
                raise ServerError(f"Cinder can't delete the {failed[0].title}")
            self._delete(found)

    def _delete(self, found: list[Temporary]) -> None:
        """Ceph would copy all data of a volume whose snapshot is deleted first. The next look shows what has failed."""
        cloud, parents = self._cloud, {part.shown["snapshot_id"] for part in found if part.kind == "volume"}
        for part in found:
            key, status = part.shown["id"], part.shown["status"]
            with suppress(Refused):
                if part.kind == "image":
                    cloud.find(GATEWAY, f"v2/images/{key}", "DELETE")
                elif status in ("available", "error") and key not in parents:
                    cloud.find(CINDER, f"{part.kind}s/{key}", "DELETE")
                elif status == "error_deleting" and key not in parents:
                    cloud.ask(CINDER, "POST", f"{part.kind}s/{key}/action", {"os-force_delete": {}})
