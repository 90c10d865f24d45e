"""Sends the registry this zone's health report: reasons, other than lost locations, why its copies may be unusable.

Without it, the registry's report on each server's backups would call those copies safe. The health report also carries
the times at which the scrub verified the data.
"""

from collections.abc import Callable
from typing import NamedTuple

from raftreg.model import owner_pages
from raftreg.service.workers import Delays, Worker
from zonegw.blobs import scrub_report
from zonegw.copies.report_sender import ReportSender
from zonegw.copies.spot_checks import SpotChecks
from zonegw.database.store import Store
from zonegw.errors import RegistryAway, RegistryRefused
from zonegw.identity.copy_owners import CopyOwners
from zonegw.records import Position
from zonegw.sync.uplink import Uplink

# The registry's limits for a health report. OWNERS_MAX is the size of a page.
OWNERS_MAX = 1000
KEPT_MAX = 256
_CHARS_MAX = 255
_POLL_S = 0.5


class _Report(NamedTuple):
    problem: str | None
    owners: set[str]
    kept: list[int]
    verified: dict[str, int]


class HealthReporter:
    """Reports to the registry, at the zone's leader, why this zone's copies may be unusable.

    It sends nothing until `SpotChecks` and `CopyOwners` have results, so the report of an earlier leader or process
    stays until then. `has_compared(epoch)` returns whether the zone has compared its copies with the registry of that
    epoch.
    """

    def __init__(
        self,
        store: Store,
        link: Uplink,
        checks: SpotChecks,
        owners: CopyOwners,
        verified: scrub_report.Verified,
        has_compared: Callable[[int], bool],
    ) -> None:
        self._has_compared = has_compared
        self._store = store
        self._link = link
        self._checks = checks
        self._owners = owners
        self._verified = verified
        self._sender = ReportSender[_Report](link, self._send_report)
        self._epoch = 0
        link.on_position(self._on_position)

    def _on_position(self, position: Position, _age_s: float) -> None:
        self._epoch = position[0]

    def worker(self) -> Worker:
        """Return the worker that sends the health report whenever it changes or the registry may have been restored."""
        delay_s = self._store.limits.retry_delay_max_s
        retry = Delays(delay_s, delay_s)
        return Worker(self._send, _POLL_S, waits_first=True, retry_on=(RegistryAway, RegistryRefused), retry=retry)

    async def _send(self) -> None:
        if not self._link.up:
            return
        report = self._report()
        if report is None:
            return
        epoch = self._epoch
        # A restored registry distrusts all copies of this zone, and a report without a problem would end that.
        if epoch == 1 or self._sender.is_delivered(epoch) or report.problem or self._has_compared(epoch):
            await self._sender.send_if_needed(report, epoch)

    async def _send_report(self, report: _Report) -> None:
        """Send the report. If its list of owners needs several pages, omit the pages that the registry has already."""
        problem, owners, kept, verified = report
        if len(owners) <= OWNERS_MAX:
            await self._link.report_copy_health(problem, sorted(owners), kept, verified)
            return
        replaced = self._sender.replaced
        changed = None if replaced is None else list(map(owner_pages.position_of, owners ^ replaced.owners))
        for covered, page in owner_pages.split(owners, OWNERS_MAX):
            is_current = changed is not None and not any(
                owner_pages.contains(covered, position) for position in changed
            )
            if covered["end"] == owner_pages.END or not is_current:  # the last page carries the rest of the report
                await self._link.report_copy_health(problem, page, kept, verified, covered)

    def _report(self) -> _Report | None:
        stores = self._checks.stores
        kept = self._checks.kept
        owners = self._owners.doubted
        if stores is None or kept is None or owners is None:
            return None
        problem = next((f"data store {name} can't be read; `zonegw status` says why" for name in stores), None)
        if len(kept) > KEPT_MAX:
            problem = problem or f"more than {KEPT_MAX} last copies can't be read"
        verified = self._verified.of_zone()
        return _Report(problem and problem[:_CHARS_MAX], owners, list(kept)[:KEPT_MAX], verified)
