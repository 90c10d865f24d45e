"""Keeps the registry's copy of one of this zone's reports current."""

from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from zonegw.sync.uplink import Uplink

Report = TypeVar("Report")


class ReportSender(Generic[Report]):
    """Sends a report to the registry only if the registry may lack it.

    That is so after a change of the report. It is also so after a reconnect or in a new epoch, because the registry may
    have been restored. `has_tried` is whether `send` was ever called. During `send`, `replaced` is the report that the
    registry surely had before, or None.
    """

    def __init__(self, link: Uplink, send: Callable[[Report], Awaitable[object]]) -> None:
        self._send = send
        self._link_changes = 0
        self._sent: Report | None = None
        # The epoch and the number of link changes at which the registry accepted `_sent`.
        self._sent_at: tuple[int | None, int] | None = None
        self.has_tried = False
        self.replaced: Report | None = None
        link.on_link_change(self._link_changed)

    def _link_changed(self, _is_up: bool) -> None:
        self._link_changes += 1

    def is_delivered(self, epoch: int | None) -> bool:
        """Return whether the registry of `epoch` surely has the report that was sent last."""
        return self._sent_at == (epoch, self._link_changes)

    async def send_if_needed(self, report: Report, epoch: int | None) -> None:
        """Send `report`, unless the registry of `epoch` surely has it. Raises the errors of `send`."""
        now = (epoch, self._link_changes)
        if now == self._sent_at and report == self._sent:
            return
        self.has_tried = True
        self.replaced = self._sent if now == self._sent_at else None
        self._sent_at = None  # a request that fails may have been applied
        await self._send(report)
        self._sent = report
        self._sent_at = now
