"""Applies this gateway's own changes from the registry's responses, so that the changefeed need not repeat them.

A *brief* feed has only a marker in place of such changes. The catalogue still applies all changes in revision order. A
response with the very next revision is applied in the transaction of its ack. Other responses wait in memory until the
feed delivers their marker. If a response is missing then, because it was lost or the process has restarted, the feed is
read in full for a while.

An update of a large image waits as an outline, so that many small updates of such images don't fill the buffer.
"""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import takewhile

from raftreg.protocol.outlines import outline_of
from raftreg.service.pacing import is_set_within
from raftreg.wan.paths import Paths
from zonegw.config.limits import Limits
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.database.store import Store, Txn, pack, unpack
from zonegw.database.write_queue import PendingWrite, WriteQueue
from zonegw.records import Applied, Command, FeedMessage, Image, ImageChange, OwnRun, Position
from zonegw.sync.history import History
from zonegw.sync.intake import Intake
from zonegw.sync.outlined_results import whole_image
from zonegw.sync.pauses import Pauses

# One transaction records up to this factor times `turn_rows_max` acks, which takes about a millisecond.
SHARED_ROWS_FACTOR = 8
# The total size of the responses that wait for the feed: some ten thousand responses.
BUFFER_MAX_BYTES = 16 << 20
# The size from which an update waits as an outline. Filling it in costs a read of the previous version.
_OUTLINE_MIN_BYTES = 4096
# How long a marker waits for a response that it has overtaken. Meanwhile it holds back other zones' changes.
ANSWER_WAIT_MAX_S = 1.0
# On a slow link the response takes much longer than the marker. The consumer's own timeout is longer still.
_RESPONSE_WAIT_STALLS = 2
# For how long the feed is read in full, at least. Each switch costs a connection.
FULL_MIN_S = 10.0

Advance = Callable[[Txn, Position], None]
"""A function that records that the catalogue has all changes up to a position."""
Take = Callable[[PendingWrite, Applied, Image | None], bool]


class OwnChanges:
    """The buffer that merges the registry's responses to this gateway's writes into the changefeed, in revision
    order.
    """

    def __init__(
        self,
        store: Store,
        queue: WriteQueue,
        catalogue: Catalogue,
        intake: Intake,
        history: History,
        limits: Limits,
        pauses: Pauses,
        paths: Paths,
    ) -> None:
        self._paths = paths
        self._pauses = pauses
        self._store = store
        self._queue = queue
        self._catalogue = catalogue
        self._intake = intake
        self._history = history
        # More rows than the drainer handles per loop iteration, so that a lagging feed catches up with it.
        self._rows = 2 * SHARED_ROWS_FACTOR * limits.turn_rows_max
        self._buffered: OrderedDict[Position, bytes] = OrderedDict()
        self._buffered_bytes = 0
        self._newest: Position = (0, 0)
        self._response_arrived = asyncio.Event()
        self._advance: Advance | None = None  # while the consumer follows the feed

    # For the drainer.

    @contextmanager
    def apply_responses(self, txn: Txn, epoch: int) -> Iterator[Take]:
        """Yield a function that applies the result of an acked write to the catalogue, or buffers it for the
        changefeed.

        Call it in order, as `take(write, result, validated image)`. It returns whether the change is now in the
        catalogue, and the write's patch removed.
        """
        began = reached = self._position(txn)
        advance = None if self._history.is_suspect else self._advance

        def take(write: PendingWrite, ok: Applied, image: Image | None) -> bool:
            nonlocal reached
            position = self._newest = epoch, ok["revision"]
            if position <= reached:
                return False
            change = _change(write, ok, image, position)
            if change is None:
                return False
            is_next = reached == (epoch, position[1] - 1)
            if advance and is_next and (image is None or self._catalogue.shows(image)):
                self._intake.apply_own_change(txn, change, write.position)
                reached = position
                return True
            if self._buffered_bytes < BUFFER_MAX_BYTES and position not in self._buffered:
                self._buffered[position] = _pack_for_buffer(change, write.command)
                self._buffered_bytes += len(self._buffered[position])
            return False

        self._drop_up_to(began)
        self._response_arrived.set()
        yield take
        if advance and reached != began:
            advance(txn, reached)

    # For the feed consumer.

    async def follow(
        self,
        messages: AsyncGenerator[FeedMessage, None],
        reopen: Callable[[Position, bool], AsyncGenerator[FeedMessage, None]],
        advance: Advance,
    ) -> AsyncGenerator[FeedMessage, None]:
        """Yield the changefeed's `messages`, applying this gateway's own changes where the feed has only a marker for
        them.

        If a response is missing, `reopen(position, brief)` switches to the full feed for a while. Close this generator
        before a bootstrap.
        """
        clock = asyncio.get_running_loop().time
        full_until: float | None = None
        try:
            while True:
                async for message in messages:
                    if message["type"] == "own" and not await self._apply(message, advance):
                        full_until = clock() + FULL_MIN_S
                        break
                    yield message
                    self._advance = None if message["type"] == "image" else advance
                    if message["type"] == "heartbeat":
                        self._drop_up_to(message["position"])
                        if full_until is not None and clock() > full_until and message["position"] >= self._newest:
                            full_until = None
                            break
                else:
                    return
                await messages.aclose()
                messages = reopen(self._position(self._store.read()), full_until is None)
        finally:
            self._advance = None

    async def _apply(self, run: OwnRun, advance: Advance) -> bool:
        """Apply the buffered own changes that a changefeed marker stands for. Return False if a response is missing."""
        epoch, last = run["position"]
        while (reached := self._position(self._store.read())) < run["position"] and reached[0] == epoch:
            self._history.check()
            first = max(reached[1], last - run["count"]) + 1
            wanted = ((epoch, revision) for revision in range(first, min(first + self._rows, last + 1)))
            if changes := self._buffered_changes(wanted):
                self._intake.apply_changes(changes, advance)
                await self._pauses.pause()
            elif (epoch, first) <= self._newest or not await self._wait_for_response():
                return False
        return True

    def _buffered_changes(self, positions: Iterable[Position]) -> list[ImageChange]:
        """Return the buffered changes at the next `positions` of the changefeed, up to the first that is missing.

        An outline counts as missing if the catalogue lacks the previous version of its image.
        """
        read = self._store.read()
        changes: list[ImageChange] = []
        latest: dict[str, Image | None] = {}
        for position in takewhile(self._buffered.__contains__, positions):
            change, outline, command = unpack(self._buffered[position])
            uuid = change["uuid"]
            if outline is not None:
                before = latest.get(uuid) or self._catalogue.get_if_intact(read, key_of(uuid))
                change["image"] = whole_image(outline, command, before)
                if change["image"] is None:
                    break
            latest[uuid] = change.get("image")
            changes.append(change | {"position": position})
        return changes

    async def _wait_for_response(self) -> bool:
        """Wait briefly for the registry's next response if writes are in flight, and return whether it arrived."""
        session = self._queue.session(self._store.read())
        if session is None or session.acked_sequence == session.highest_sequence:
            return False
        self._response_arrived.clear()
        wait_s = max(ANSWER_WAIT_MAX_S, _RESPONSE_WAIT_STALLS * self._paths.stall_s)
        return await is_set_within(self._response_arrived, wait_s)

    def _drop_up_to(self, position: Position) -> None:
        while self._buffered and next(iter(self._buffered)) <= position:
            self._buffered_bytes -= len(self._buffered.popitem(last=False)[1])

    def _position(self, txn: Txn) -> Position:
        return self._catalogue.position(txn) or (0, 0)


def _pack_for_buffer(change: ImageChange, command: Command) -> bytes:
    """Encode [change, outline, command]. The last two are None unless they replace the large image of an update."""
    whole = pack([change, None, None])
    if command["op"] != "update_image" or len(whole) < _OUTLINE_MIN_BYTES:
        return whole
    return pack([{**change, "image": None}, outline_of(change["image"]), command])


def _change(write: PendingWrite, ok: Applied, image: Image | None, position: Position) -> ImageChange | None:
    """Build the changefeed message that corresponds to an applied write's response.

    Returns None if the response doesn't suffice: the response to a retry, for example, may have a later version of the
    image.
    """
    number = ok.get("number")
    version = ok.get("version")
    op = write.command["op"]
    if number is None or version is None:
        return None
    change: ImageChange = {
        "type": "change",
        "kind": "image",
        "position": position,
        "number": number,
        "uuid": write.uuid,
        "version": version,
        "revision": position[1],
        "changed": ["locations"] if op == "update_image" else [],
    }
    if op == "delete_image":
        change["deleted"] = True
        change["actor"] = write.command["actor"]
    elif image is not None and image["revision"] == position[1]:
        change["image"] = image
    else:
        return None
    return change
