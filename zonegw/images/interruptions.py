"""Tracks the times at which a client's request may have been lost before any gateway of the zone recorded it.

Such an *interruption* is a restart, a change of leadership, a stall, the loss or return of another gateway of the
group, or a request that its client gave up before it could start. The first upload that the zone sees afterwards may be
a truncated retry (`zonegw.data.completeness`).
"""

from collections import OrderedDict
from collections.abc import Callable

from raftreg.service.workers import Worker
from zonegw.database.subsystem import Database
from zonegw.records import Image

STALL_MIN_S = 5.0
"""The shortest pause of this process that is an interruption.

Proxies give up on a gateway after about this time. A request that reached the gateway's socket during a shorter pause
is still read, so it is recorded or counts as given up.
"""
_POLL_S = 1.0
# Far more than the images that wait for their upload at one time. Older ones are judged by their creation time.
_CREATED_MAX = 4096


class Interruptions:
    """Determines, at the zone's leader, whether the zone was interrupted since an image was created.

    Nothing is stored: a new leader assumes an interruption at its own start.
    """

    def __init__(self, db: Database) -> None:
        self._now_us = db.now_us
        self._clock = db.clock
        self._polled_s = db.clock()
        self._read_signs: Callable[[], object] = lambda: None
        self._signs: object = None
        # The date of the latest interruption's end, and the images that this zone has created since. These need no
        # comparison of dates, which a wrong clock would falsify.
        self._latest_us = db.now_us()
        self._created: OrderedDict[str, None] = OrderedDict()

    def watch(self, read_signs: Callable[[], object]) -> None:
        """Count each change of `read_signs()`, such as the links to the other gateways, as an interruption."""
        self._read_signs = read_signs
        self._signs = read_signs()

    def note_created(self, uuid: str) -> None:
        self._update()
        self._created[uuid] = None
        if len(self._created) > _CREATED_MAX:
            self._created.popitem(last=False)

    def note(self) -> None:
        """Record that an interruption has just ended."""
        self._latest_us = self._now_us()
        self._created.clear()

    def may_have_missed_upload(self, image: Image) -> bool:
        """Return whether the zone was interrupted since the image was created."""
        self._update()
        return image["uuid"] not in self._created and image["created_at"] <= self._latest_us

    def worker(self) -> Worker:
        """Return the worker whose regular steps reveal a stall of this process."""
        return Worker(self._poll, _POLL_S)

    async def _poll(self) -> None:
        self._update()

    def _update(self) -> None:
        now_s = self._clock()
        signs = self._read_signs()
        if now_s - self._polled_s > STALL_MIN_S or signs != self._signs:
            self.note()
        self._polled_s = now_s
        self._signs = signs
