"""Stores the floor of the known time (`raftreg.service.known_time`) in the data directory, to outlast a restart.

It is a file, not a row: a gateway needs it before its group has a leader, and each machine has its own.
"""

import asyncio
import logging
import math
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import msgspec

from raftreg.service.causes import cause_of
from raftreg.service.known_time import CLOCK_ERROR_MAX_S, known_time, since_boot_s
from raftreg.service.workers import Worker
from raftreg.storage.durable import replace_file
from zonegw.sync.last_contact import boot_id

logger = logging.getLogger(__name__)

FILE_NAME = "time-floor.json"
_COMPARE_PERIOD_S = 1.0
# Each save costs an idle gateway a sync. After a power cut, the gap is longer by at most this much.
_SAVE_PERIOD_S = 60.0
_YEAR_9000_S = 221_845_392_000  # dates end with the year 9999


class StoredFloor(msgspec.Struct, frozen=True):
    """The floor at the moment `since_boot_s` of the boot `boot_id`, which is None if the system doesn't name boots.

    `checksum` covers the other fields. Release 0.6.0 ignores it, and writes none.
    """

    floor_s: Annotated[float, msgspec.Meta(ge=0, lt=_YEAR_9000_S)]
    has_gap: bool
    boot_id: str | None
    since_boot_s: float
    checksum: int | None = None

    def with_checksum(self) -> "StoredFloor":
        fields = msgspec.json.encode([float(self.floor_s), self.has_gap, self.boot_id, float(self.since_boot_s)])
        return msgspec.structs.replace(self, checksum=zlib.crc32(fields))


class FloorFile:
    """The file in `data_dir` from which this process's floor continues."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / FILE_NAME
        self._boot_id = boot_id()
        self._saved = StoredFloor(0.0, True, None, -math.inf)

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Make this process keep a floor during the block, which begins at the stored one."""
        stored = self._read()
        elapsed_s = since_boot_s() - stored.since_boot_s
        if stored.boot_id is not None and stored.boot_id == self._boot_id and elapsed_s >= 0:
            known_time.keep_floor(stored.floor_s + elapsed_s, has_gap=stored.has_gap)
        else:  # the time since this boot proves nothing: the disk may have come from another machine just now
            known_time.keep_floor(stored.floor_s, has_gap=True)
        try:
            yield
        finally:
            known_time.drop_floor()

    def _read(self) -> StoredFloor:
        try:
            stored = msgspec.json.decode(self._path.read_bytes(), type=StoredFloor)
            if stored.checksum is None or stored == stored.with_checksum():
                return stored
            logger.warning("%s is corrupt, so this start relies on the clock", self._path)
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError, UnicodeError) as error:
            logger.warning("%s can't be read, so this start relies on the clock: %s", self._path, cause_of(error))
        return StoredFloor(0.0, True, None, 0.0)

    def worker(self) -> Worker:
        """Return the worker that compares the clocks, and saves the floor every minute and whenever it has moved."""
        return Worker(self._compare_and_save, _COMPARE_PERIOD_S, retry_on=(OSError,))

    async def _compare_and_save(self) -> None:
        known_time.compare_clocks()
        current = StoredFloor(known_time.floor_s() or 0.0, known_time.has_gap, self._boot_id, since_boot_s())
        saved = self._saved
        elapsed_s = current.since_boot_s - saved.since_boot_s
        has_moved = current.has_gap != saved.has_gap or (
            abs(current.floor_s - saved.floor_s - elapsed_s) > CLOCK_ERROR_MAX_S
        )
        if has_moved or elapsed_s >= _SAVE_PERIOD_S:
            await asyncio.to_thread(replace_file, self._path, msgspec.json.encode(current.with_checksum()).decode())
            self._saved = current
