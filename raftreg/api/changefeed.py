"""Streams the changefeed to consumers. Each is woken after a write, and reads the changes after its own revision.

Each consumer has an event and no queue, so apply never waits, and the memory of a slow consumer is bounded by its
socket buffer. A change is encoded once for each encoding and cached for consumers that are up to date. The fields that
filters need are cached with it, so that filters decode nothing.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any, Protocol

from raftreg import errors
from raftreg.api.compressed import compress_messages
from raftreg.config import Limits
from raftreg.listeners.shares import Shares
from raftreg.model.restrictions import RestrictedZone
from raftreg.protocol import wire
from raftreg.protocol.feed_filter import ALL, FeedFilter
from raftreg.protocol.wire import Cursor
from raftreg.service.limit_use import Limit, Use
from raftreg.state import queries, zone_rights
from raftreg.state.encoding.index_definitions import audience
from raftreg.state.encoding.tables import View
from raftreg.state.schema import Audience, Change, MetadefChange
from raftreg.state.zones.sessions import SESSION_OPS


class FeedReads(Protocol):
    """The part of the peer's `Reads` service that the changefeed uses: the state and its staleness."""

    def view(self) -> View: ...

    def freshness(self) -> dict[str, Any]: ...


Write = Callable[[bytes], Awaitable[None]]

# Consumers woken in one loop iteration. That takes 1 to 2 ms, during which other requests and Raft messages wait.
_WOKEN_AT_ONCE = 32
# How late a heartbeat may be.
_TICK_S = 0.1
_LATEST_BYTES_MAX = 131_072
_LATEST_MAX = 128
# Chunks sent to lagging consumers in one loop iteration. After an outage, thousands of consumers lag.
_CATCHING_UP_AT_ONCE = 8


@dataclass(frozen=True, slots=True)
class _Change:
    """An encoded change, with the fields that feed filters need.

    `before` and `after` describe who could see the image before and after the change (None: no tenant). `gone` is the
    message for consumers whose filter included the image before, but no longer does. `author` is the gateway that
    received the change in the response to its own write.
    """

    whole: bytes
    kind: str
    gone: bytes = b""
    project: str = ""
    before: Audience | None = None
    after: Audience | None = None
    author: str | None = None
    is_routine: bool = False  # left out of a quiet feed
    metadef_before: dict[str, Any] | None = None  # a namespace's owner and visibility
    metadef_after: dict[str, Any] | None = None

    @property
    def size(self) -> int:
        return len(self.whole) + len(self.gone) + sum(map(len, self.before["members"] if self.before else ()))

    def part(self, wanted: FeedFilter) -> bytes:
        """Return the encoded message that a consumer with this filter gets for the change, or b"" if it gets none."""
        if (self.is_routine and wanted.quiet) or not wanted.wants(self.kind):
            return b""
        if self.kind == "project":
            return self.whole if wanted.shows_project(self.project) else b""
        if self.kind == "metadef" and wanted.restricted and not wanted.restricted.may_read_metadef(self.metadef_after):
            return self.gone if wanted.restricted.may_read_metadef(self.metadef_before) else b""
        if self.kind != "image" or not wanted.images_are_narrowed:
            return self.whole
        if self.after is not None and wanted.shows(self.after):
            return self.whole
        if self.before is None or not wanted.shows(self.before):
            return b""
        return self.whole if self.after is None else self.gone


class _ChangeCache:
    """A cache of encoded changes by revision, limited to `bytes_max`. The oldest entries are evicted first."""

    def __init__(self, bytes_max: int) -> None:
        self._changes: OrderedDict[int, _Change] = OrderedDict()
        self._bytes_max = bytes_max
        self._bytes = 0

    def get(self, revision: int) -> _Change | None:
        return self._changes.get(revision)

    def put(self, revision: int, change: _Change) -> None:
        if revision in self._changes:
            return
        self._changes[revision] = change
        self._bytes += change.size
        while self._bytes > self._bytes_max:
            self._bytes -= self._changes.popitem(last=False)[1].size


class Feed:
    """Streams the changefeed to all consumers of one peer. The peer calls `notify` after applying entries."""

    def __init__(self, reads: FeedReads, *, epoch: int, limits: Limits) -> None:
        self._reads = reads
        self._epoch = epoch
        self._limits = limits
        self._consumers: set[_Consumer] = set()
        # Consumers that are woken for each change. The others (`quiet`) get changes with their heartbeats.
        self._prompt: set[_Consumer] = set()
        self._slots = Shares(limits.feed_consumers_max)
        self._encoded = {as_msgpack: _ChangeCache(limits.feed_encoded_max_bytes // 2) for as_msgpack in (False, True)}
        self._newest: int | None = None
        # The last chunk for each encoding and filter: consumers that are up to date all get the same.
        self._latest: dict[tuple[bool, FeedFilter], tuple[int, bytes, int, set[str | None]]] = {}
        self.catching_up = asyncio.Semaphore(_CATCHING_UP_AT_ONCE)
        self._has_new_changes = False
        self._waking: asyncio.Task[None] | None = None
        self._ticker: asyncio.TimerHandle | None = None
        self._closing = False

    def limit(self) -> Limit:
        """Return the limit on the number of this peer's changefeed streams."""
        return Limit(
            "feed_consumers",
            "changefeed streams",
            lambda: Use(self.consumers, self._limits.feed_consumers_max),
            refused="further zones can't follow the changefeed at this peer",
            remedy="raise limits.feed_consumers_max, or add observers",
        )

    @property
    def consumers(self) -> int:
        """How many consumers are connected."""
        return len(self._consumers)

    @property
    def newest(self) -> int:
        """The revision of this peer's state."""
        if self._newest is None:
            self._newest = queries.revision(self._reads.view())
        return self._newest

    def notify(self, _revision: int = 0) -> None:
        """Schedule waking the consumers, because log entries were applied. Returns at once."""
        self._newest = None
        self._latest.clear()
        self._has_new_changes = True
        if self._waking is None and self._prompt:
            self._waking = asyncio.get_running_loop().create_task(self._wake())

    async def _wake(self) -> None:
        """Wake the consumers for new changes, in groups and at a limited rate.

        With many consumers, each thus gets several changes in one write.
        """
        while self._has_new_changes:
            self._has_new_changes = False
            consumers = list(self._prompt)
            for first in range(0, len(consumers), _WOKEN_AT_ONCE):
                woken = consumers[first : first + _WOKEN_AT_ONCE]
                for consumer in woken:
                    consumer.wakeup.set()
                await asyncio.sleep(len(woken) / self._limits.feed_writes_per_s_max)
        self._waking = None

    def _tick(self) -> None:
        """Wake the consumers whose heartbeat is due. One timer serves all."""
        now = time.monotonic()
        for consumer in self._consumers:
            if consumer.heartbeat_due <= now:
                consumer.wakeup.set()
        self._ticker = asyncio.get_running_loop().call_later(_TICK_S, self._tick) if self._consumers else None

    def close(self) -> None:
        """End all feeds. The consumers continue at another peer."""
        self._closing = True
        for consumer in self._consumers:
            consumer.wakeup.set()

    def check(self, after: Cursor) -> None:
        """Raise WrongEpoch or Compacted if the changes after this cursor are not stored."""
        view = self._reads.view()
        floor = queries.compaction_floor(view)
        here = Cursor(self._epoch, queries.revision(view))
        details: dict[str, Any] = {"floor": floor, "epoch": self._epoch, "cursor": str(here)}
        if after.epoch != self._epoch:
            raise errors.WrongEpoch(
                f"cursor {after} is from epoch {after.epoch}, this cluster is in epoch {self._epoch}; bootstrap again",
                **details,
            )
        if after.revision + 1 < floor:
            raise errors.Compacted(
                f"changes up to {self._epoch}.{floor - 1} were compacted; bootstrap again", **details
            )

    def admit(self, caller: str) -> None:
        """Check that the caller may open another feed connection, and raise TooManyRequests if not."""
        if not self._slots.free_for(caller):
            raise errors.TooManyRequests(
                f"this peer has {self.consumers} feed consumers, and accepts no more from {caller} "
                "(limits.feed_consumers_max); use another peer"
            )

    async def follow(
        self,
        after: Cursor,
        write: Write,
        *,
        caller: str,
        as_msgpack: bool,
        heartbeat_s: float,
        wanted: FeedFilter = ALL,
        own: str | None = None,
        compresses: bool = False,
        zone: str | None = None,
    ) -> None:
        """Stream changes and heartbeats to one consumer until `close`. `write` waits while its buffer is full.

        When an image leaves the filter, the message is {"type": "gone", "cursor", "number", "uuid", "version"}. When
        changes are compacted before the consumer has read them, the last message is {"type": "error", "error"}.
        A restriction of the consumer's `zone` applies as soon as this peer has it. Raises TooManyRequests, and the
        errors of `write`.
        """
        self.admit(caller)
        self._slots.take(caller)
        consumer = _Consumer(self, after.revision, as_msgpack, wanted, own, zone)
        self._consumers.add(consumer)
        if not wanted.quiet:
            self._prompt.add(consumer)
        if self._ticker is None:
            self._tick()
        try:
            await consumer.run(write, heartbeat_s, compresses=compresses)
        except errors.Gone as gone:
            await write(_encode({"type": "error", **gone.to_wire()}, as_msgpack))
        finally:
            self._consumers.discard(consumer)
            self._prompt.discard(consumer)
            self._slots.release(caller)

    @property
    def closing(self) -> bool:
        return self._closing

    def restricted_zone(self, zone: str | None) -> RestrictedZone | None:
        return zone_rights.restricted_zone(self._reads.view(), zone) if zone else None

    def chunk(
        self, after: int, *, as_msgpack: bool, wanted: FeedFilter = ALL, own: str | None = None
    ) -> tuple[bytes, int]:
        """Return encoded changes after revision `after`, and the last revision read (`after` if there is none).

        Each run of changes by the gateway `own` becomes {"type": "own", "cursor", "count"}. Raises Compacted.
        """
        latest = self._latest.get((as_msgpack, wanted))
        if latest is not None and latest[0] == after and own not in latest[3]:
            return latest[1], latest[2]
        rows, revision = self._chunk(after, as_msgpack, wanted)
        authors = {change.author for change, _ in rows} - {None}
        if own in authors:
            return self._collapse_own_changes(rows, after, own, as_msgpack), revision
        data = b"".join([part for _, part in rows])
        if len(data) <= _LATEST_BYTES_MAX:
            if len(self._latest) >= _LATEST_MAX:
                self._latest.clear()
            self._latest[as_msgpack, wanted] = after, data, revision, authors
        return data, revision

    def _collapse_own_changes(
        self, rows: list[tuple[_Change, bytes]], revision: int, own: str | None, as_msgpack: bool
    ) -> bytes:
        """Join the rows' messages, replacing each run of changes by the gateway `own` with one "own" message."""
        parts: list[bytes] = []
        for is_own, group in groupby(rows, lambda row: row[0].author == own and row[1] is row[0].whole):
            run = [part for _, part in group]
            revision += len(run)
            if is_own:
                run = [_encode({"type": "own", "cursor": f"{self._epoch}.{revision}", "count": len(run)}, as_msgpack)]
            parts += run
        return b"".join(parts)

    def _chunk(self, after: int, as_msgpack: bool, wanted: FeedFilter) -> tuple[list[tuple[_Change, bytes]], int]:
        """Return the next changes after revision `after`, each with its filtered message, and the last revision
        read.
        """
        cache = self._encoded[as_msgpack]
        limits = self._limits
        newest = self.newest
        rows: list[tuple[_Change, bytes]] = []
        size = 0
        revision = after
        end = min(newest, after + limits.feed_chunk_rows)
        while revision < end and size < limits.feed_chunk_bytes:
            change = cache.get(revision + 1)
            if change is None:
                self.check(Cursor(self._epoch, revision))
                changes = self._read(revision, end - revision, limits.feed_chunk_bytes - size, as_msgpack)
                rows += [(change, change.part(wanted)) for _, change in changes]
                revision = changes[-1][0] if changes else newest
                break
            rows.append((change, change.part(wanted)))
            size += len(rows[-1][1])
            revision += 1
        return rows, revision

    def _read(self, after: int, rows_max: int, bytes_max: int, as_msgpack: bool) -> list[tuple[int, _Change]]:
        """Read changes from the state, with their revisions, and cache them."""
        changes = []
        for record in queries.changes_since(self._reads.view(), after, rows_max, bytes_max):
            changes.append((record["revision"], self._encode_change(record, as_msgpack)))
            self._encoded[as_msgpack].put(*changes[-1])
        return changes

    def _encode_change(self, record: Change, as_msgpack: bool) -> _Change:
        cursor = f"{self._epoch}.{record['revision']}"
        if record["kind"] == "metadef":
            return _encode_metadef_change(record, cursor, as_msgpack)
        before = record.pop("before", None) if record["kind"] == "image" else None
        whole = _encode({"type": "change", "cursor": cursor, **record}, as_msgpack)
        if record["kind"] == "project":
            return _Change(whole, "project", project=record["project"]["project"])
        if record["kind"] != "image":
            is_routine = record["kind"] in ("session", "block") or record["op"] == "set_zone_lease"
            return _Change(whole, record["kind"], is_routine=is_routine)
        author = record["actor"].get("gateway") if record["op"] in SESSION_OPS else None
        if "deleted" in record:
            return _Change(whole, "image", before=before, author=author)
        gone = b""
        if before is not None:
            gone = _encode(
                {
                    "type": "gone",
                    "cursor": cursor,
                    "number": record["number"],
                    "uuid": record["uuid"],
                    "version": record["version"],
                },
                as_msgpack,
            )
        return _Change(whole, "image", gone=gone, before=before, after=audience(record["image"]), author=author)

    def heartbeat(self, revision: int, *, as_msgpack: bool) -> bytes:
        """Return a heartbeat for a consumer at `revision`: its cursor, and the staleness of this peer's state.

        The staleness is null if it is unknown, and while the consumer lags behind this peer. If this peer lags behind
        the consumer, the cursor is lower than the consumer's own.
        """
        newest = self.newest
        staleness = self._reads.freshness()["staleness_s"] if revision >= newest else None
        cursor = f"{self._epoch}.{min(revision, newest)}"
        return _encode({"type": "heartbeat", "cursor": cursor, "staleness_s": staleness}, as_msgpack)


class _Consumer:
    """One connection that follows the feed. `wakeup` is set when there may be something to send."""

    def __init__(
        self, feed: Feed, revision: int, as_msgpack: bool, wanted: FeedFilter, own: str | None, zone: str | None
    ) -> None:
        self._own = own
        self._zone = zone
        self._feed = feed
        self._revision = revision
        self._as_msgpack = as_msgpack
        self._wanted = wanted
        self.wakeup = asyncio.Event()
        self.heartbeat_due = 0.0

    async def run(self, write: Write, heartbeat_s: float, *, compresses: bool) -> None:
        """Send changes to the consumer until the feed closes, with a heartbeat about every `heartbeat_s` or sooner."""
        feed = self._feed
        as_msgpack = self._as_msgpack
        behind = True
        while not feed.closing:
            self.wakeup.clear()
            if (
                self._revision < feed.newest
                and (restricted := feed.restricted_zone(self._zone)) is not self._wanted.restricted
            ):
                self._wanted = replace(self._wanted, restricted=restricted)
            data, self._revision = feed.chunk(self._revision, as_msgpack=as_msgpack, wanted=self._wanted, own=self._own)
            if compresses:
                data = compress_messages(data)
            caught_up = self._revision >= feed.newest
            now = time.monotonic()
            # A heartbeat that is due soon is sent with the changes: that saves a write.
            soon = heartbeat_s / 2 if data else 0.0
            if (caught_up and behind) or now >= self.heartbeat_due - soon:
                data += feed.heartbeat(self._revision, as_msgpack=as_msgpack)
                self.heartbeat_due = now + heartbeat_s
                behind = not caught_up
            if data:
                await write(data)
            if caught_up:
                await self.wakeup.wait()
            else:
                # Let other tasks run, even if the socket's buffer never fills up.
                async with feed.catching_up:
                    await asyncio.sleep(0)


def _encode_metadef_change(record: MetadefChange, cursor: str, as_msgpack: bool) -> _Change:
    """Encode the change of a namespace. A restricted zone that may no longer read it gets a delete."""
    before = record.pop("before", None)
    metadef = record["metadef"]
    after = {name: metadef["definition"].get(name) for name in ("owner", "visibility")} if metadef else None
    message = {"type": "change", "cursor": cursor, **record}
    gone = _encode(message | {"metadef": None, "actor": {}}, as_msgpack)
    return _Change(_encode(message, as_msgpack), "metadef", gone, metadef_before=before, metadef_after=after)


def _encode(message: dict[str, Any], as_msgpack: bool) -> bytes:
    return wire.encode(message, as_msgpack=True) if as_msgpack else wire.to_json(message) + b"\n"
