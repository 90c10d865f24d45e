"""Metrics for the bytes that this process has exchanged with other zones."""

from collections import Counter
from collections.abc import Iterator

from prometheus_client.metrics_core import Metric

from raftreg.listeners.metrics import readings


class Traffic:
    """Counters of the bytes exchanged with each other zone.

    `received` and `sent` count bodies as they cross the link; `copied` counts the full sizes of the copied images.
    """

    def __init__(self) -> None:
        self.received: Counter[str] = Counter()
        self.sent: Counter[str] = Counter()
        self.copied: Counter[str] = Counter()

    def count_sent(self, zone: str, size: int) -> None:
        self.sent[zone] += size

    def metrics(self) -> Iterator[Metric]:
        for name, text, values in (
            (
                "zonegw_interzone_received_bytes_total",
                "Bytes of image data and chunk lists received from a zone, as transferred",
                self.received,
            ),
            (
                "zonegw_interzone_sent_bytes_total",
                "Bytes of image data and chunk lists sent to a zone, as transferred",
                self.sent,
            ),
            ("zonegw_interzone_copied_bytes_total", "Size of the images that were copied from a zone", self.copied),
        ):
            yield readings(name, text, "other_zone", values)
        totals = {"received": self.received.total(), "sent": self.sent.total(), "copied": self.copied.total()}
        text = "The bytes received, sent and copied, summed over all other zones"
        yield readings("zonegw_interzone_bytes_total", text, "kind", totals)
