"""Measures the link to the registry for the status: its round trip and throughput, and whether it keeps up with the
load.
"""

import logging
from collections import deque
from collections.abc import Sequence
from typing import Annotated, NamedTuple, TypedDict

from raftreg.service.figures import Figure
from raftreg.service.logs import STATE_CHANGE
from raftreg.service.problems import Problem
from zonegw.blobs.remote.client import InterzoneClient
from zonegw.database.subsystem import Database
from zonegw.records import Position
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

WINDOW_S = 60.0
"""The period over which the link's figures are averaged. It spans several batches on the slowest link."""
_SAMPLE_EVERY_S = 1.0
# A backlog counts once its oldest entry has waited so long. Writes in flight on the slowest link are younger.
_BACKLOG_AGE_S = 30.0
_ADVICE = "see the runbook ZoneLinkOverloaded"


class Backlog(NamedTuple):
    """The cumulative counts of added and completed work in one direction: writes to send, or changes to receive."""

    added: int
    done: int

    @property
    def size(self) -> int:
        return max(0, self.added - self.done)


class Sample(NamedTuple):
    time_s: float
    sent_bytes: int
    received_bytes: int
    writes: Backlog
    changes: Backlog


def estimate_drain_s(samples: Sequence[Sample], depth: int) -> float | None:
    """Estimate the seconds until a queue of `depth` writes is empty, allowing for new writes.

    Returns 0 for an empty queue, and None if the queue isn't shrinking.
    """
    if not depth:
        return 0.0
    if not samples:
        return None
    peak = max(samples, key=lambda sample: sample.writes.size)
    shrunk = peak.writes.size - samples[-1].writes.size
    return depth * (samples[-1].time_s - peak.time_s) / shrunk if shrunk > 0 else None


def describe_overload(samples: Sequence[Sample]) -> str | None:
    """Return an overload message if a backlog of writes or changes has grown over WINDOW_S despite progress, else
    None.
    """
    if not samples:
        return None
    span_s = samples[-1].time_s - samples[0].time_s
    if span_s < WINDOW_S:
        return None
    first = samples[0]
    last = samples[-1]
    earlier = next(sample for sample in reversed(samples) if last.time_s - sample.time_s >= _BACKLOG_AGE_S)
    directions = (
        ("this zone's writes", first.writes, earlier.writes, last.writes),
        ("the registry's changes", first.changes, earlier.changes, last.changes),
    )
    for subject, at_first, at_earlier, at_last in directions:
        is_late = at_last.done < at_earlier.added
        is_growing = at_last.size > max(at_first.size, at_earlier.size)
        if is_late and is_growing and at_first.size and at_last.done > at_first.done:
            added_per_s = (at_last.added - at_first.added) / span_s
            done_per_s = (at_last.done - at_first.done) / span_s
            return (
                f"overloaded: {subject} come at {added_per_s:.1f} per second, "
                f"and {done_per_s:.1f} get through; {_ADVICE}"
            )
    return None


class LinkStatus(TypedDict):
    """The figures of the zone's link. They are unknown during a partition."""

    link_round_trip_s: Annotated[
        float | None,
        Figure(
            "Seconds that the last heartbeat to the registry took; unknown during a partition.",
            metric="link_round_trip_seconds",
            of_leader=True,
        ),
    ]
    link_sent_bytes_per_s: Annotated[
        float | None,
        Figure(
            "Bytes per second of metadata and image data sent to the registry and other zones, averaged over the "
            "last minute.",
            metric="link_sent_bytes_per_second",
            of_leader=True,
        ),
    ]
    link_received_bytes_per_s: Annotated[
        float | None,
        Figure(
            "Bytes per second of metadata and image data received from the registry and other zones, averaged over "
            "the last minute.",
            metric="link_received_bytes_per_second",
            of_leader=True,
        ),
    ]
    drain_estimate_s: Annotated[
        float | None,
        Figure(
            "Estimated seconds until the write queue is empty; unknown while it does not shrink.",
            metric="drain_estimate_seconds",
            of_leader=True,
        ),
    ]


class LinkMonitor:
    """The monitor of the registry link's throughput and backlog, which takes samples at heartbeats.

    The throughput includes image data to and from other zones, since they usually share the link.
    """

    def __init__(self, db: Database, uplink: Uplink, interzone: InterzoneClient) -> None:
        self._db = db
        self._uplink = uplink
        self._interzone = interzone
        self._overloaded_at: float | None = None
        self._samples: deque[Sample] = deque()
        self.problem = Problem(
            "link", logger, lambda: describe_overload(self._samples), level=logging.DEBUG, of_leader=True
        )
        uplink.on_position(self._sample)
        uplink.on_link_change(lambda _is_up: self._samples.clear())

    def _sample(self, registry_position: Position, _age_s: float) -> None:
        db = self._db
        now = db.clock()
        if self._samples and now - self._samples[-1].time_s < _SAMPLE_EVERY_S:
            return
        read = db.store.committed()
        queued = db.queue.highest_position(read)
        position = db.catalogue.position(read)
        if position is None or not db.feed_state.is_current:
            position = registry_position  # a copy of the catalogue makes progress without moving its position
        sample = Sample(
            time_s=now,
            sent_bytes=self._uplink.traffic.sent_bytes + self._interzone.pacing.delivered_bytes,
            received_bytes=self._uplink.traffic.received_bytes + self._interzone.traffic.received.total(),
            writes=Backlog(queued, queued - db.queue.depth(read)),
            changes=Backlog(registry_position[1], position[1]),
        )
        self._samples.append(sample)
        while len(self._samples) > 1 and now - self._samples[1].time_s >= WINDOW_S:
            self._samples.popleft()
        self._log_overload(now)

    def _log_overload(self, now: float) -> None:
        """Log when an overload of the link begins, and when it has been over for WINDOW_S."""
        if problem := self.problem.text:
            if self._overloaded_at is None:
                logger.warning("the link to the registry is %s", problem, extra=STATE_CHANGE)
            self._overloaded_at = now
        elif self._overloaded_at is not None and self._overloaded_at < self._samples[0].time_s <= now - WINDOW_S:
            logger.info("the link to the registry is no longer overloaded", extra=STATE_CHANGE)
            self._overloaded_at = None

    def document(self) -> LinkStatus:
        figures: LinkStatus = {
            "link_round_trip_s": None,
            "link_sent_bytes_per_s": None,
            "link_received_bytes_per_s": None,
            "drain_estimate_s": None,
        }
        depth = self._db.queue.depth(self._db.store.committed())
        if not depth or describe_overload(self._samples) is None:
            figures["drain_estimate_s"] = estimate_drain_s(self._samples, depth)
        if self._uplink.up and self._samples:
            figures["link_round_trip_s"] = self._uplink.round_trip_s
        if len(self._samples) > 1:
            first = self._samples[0]
            last = self._samples[-1]
            span_s = last.time_s - first.time_s
            figures["link_sent_bytes_per_s"] = (last.sent_bytes - first.sent_bytes) / span_s
            figures["link_received_bytes_per_s"] = (last.received_bytes - first.received_bytes) / span_s
        return figures
