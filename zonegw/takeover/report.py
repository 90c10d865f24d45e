"""Collects the results of a `zonegw glance` command for the operator: counts, problems and notes."""

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from zonegw.takeover.gateway import GatewayRefused
from zonegw.takeover.glance import GlanceRefused


class Report:
    """Collects the outcomes, problems and notes of one `zonegw glance` command.

    A problem makes the command fail at its end; a note does not. `on_progress` is called with a summary after each
    count. Problems of the IDs in `waived` become notes.
    """

    def __init__(self, on_progress: Callable[[str], None], waived: Iterable[str] = ()) -> None:
        self._on_progress = on_progress
        self._waived = set(map(str.lower, waived))
        self._lock = threading.Lock()
        self.images: Counter[str] = Counter()
        self.namespaces: Counter[str] = Counter()
        self.bytes: Counter[str] = Counter()
        self.problems: list[tuple[str, str]] = []
        self.notes: list[tuple[str, str]] = []
        self.losses: list[tuple[str, str]] = []

    def clear_counts(self) -> None:
        for part in (self.images, self.namespaces, self.bytes):
            part.clear()

    def problem(self, subject: str, *reasons: str) -> None:
        if subject.lower() in self._waived:
            self.notes.extend([(subject, f"waived: {reason}") for reason in reasons])
        else:
            self.problems.extend([(subject, reason) for reason in reasons])

    def lose(self, subject: str, reason: str) -> None:
        """Note something that the command loses permanently. A dry run collects these for the user's confirmation."""
        self.losses.append((subject, reason))
        self.notes.append((subject, reason))

    def done(self, uuid: str, outcome: str, *notes: str) -> None:
        self.notes.extend([(uuid, note) for note in notes])
        self._count(self.images, outcome, 1)

    def failed(self, uuid: str, outcome: str, *reasons: str) -> None:
        self.problem(uuid, *reasons)
        self._count(self.images, outcome, 1)

    def add(self, uuid: str, result: dict[str, Any]) -> None:
        """Record the gateway's result for an image. The outcome `refused` counts as a problem."""
        record = self.failed if result["outcome"] == "refused" else self.done
        record(uuid, result["outcome"], *result["notes"])

    def add_bytes(self, kind: str, size: int) -> None:
        self._count(self.bytes, kind, size)

    def counting(self, kind: str, pieces: Iterator[bytes]) -> Iterator[bytes]:
        for piece in pieces:
            self.add_bytes(kind, len(piece))
            yield piece

    def _count(self, counter: Counter[str], name: str, more: int) -> None:
        with self._lock:
            if more:
                counter[name] += more
            self._on_progress(self.summary())

    @contextmanager
    def catch_refusals(self, uuid: str) -> Iterator[None]:
        """Catch a refusal by Glance or the gateway in the block, and record it as a problem of this image."""
        try:
            yield
        except (GlanceRefused, GatewayRefused) as refused:
            self.failed(
                uuid, "failed", f"{refused}; fix that and repeat the command, or give the image up with --waive"
            )

    def summary(self) -> str:
        parts = {"images": self.images, "bytes": self.bytes, "metadata definitions": self.namespaces}
        listed = {
            title: ", ".join(f"{count:,} {name.replace('_', ' ')}" for name, count in sorted(counts.items()))
            for title, counts in parts.items()
        }
        return "; ".join(f"{title}: {counts}" for title, counts in listed.items() if counts) or "no images"

    def document(self) -> dict[str, Any]:
        lists = {"problems": self.problems, "notes": self.notes}
        return {
            "images": self.images,
            "bytes": self.bytes,
            "namespaces": self.namespaces,
            **{
                name: [{"id": subject, "reason": reason} for subject, reason in sorted(entries)]
                for name, entries in lists.items()
            },
        }
