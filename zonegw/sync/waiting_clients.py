"""Lets clients wait for the registry's decision on their queued writes, and passes that decision to them."""

import asyncio
from collections.abc import Callable

from zonegw.database.subsystem import Database
from zonegw.database.write_queue import PendingWrite
from zonegw.errors import BadRequest, Conflict, Degraded, Forbidden, GatewayError, NotFound, OutcomeUnknown
from zonegw.records import Refusal


class WaitingClients:
    """The clients that wait for the registry's decision on a pending write.

    `verdicts` has a future for each such write, by queue position. `on_wait` is called when a client begins to wait.
    """

    def __init__(self, db: Database, on_wait: Callable[[], None]) -> None:
        self._store = db.store
        self._queue = db.queue
        self._on_wait = on_wait
        self.verdicts: dict[int, asyncio.Future[None]] = {}

    async def wait(self, position: int, wait_s: float) -> None:
        """Wait for the decision on the write at `position`, as `Drainer.wait_for_result` describes."""
        read = self._store.read()
        if (row := self._queue.parked_at(read, position)) is not None:
            raise client_error(row["reason"])
        if self._queue.get(read, position) is None:
            return None
        if (first := self.verdicts.get(position)) is not None:  # a gateway of the group has repeated its step
            await asyncio.wait([first])
            return await self.wait(position, wait_s) if first.cancelled() else first.result()
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.verdicts[position] = future
        self._on_wait()
        try:
            async with asyncio.timeout(wait_s):
                await future
        except TimeoutError:
            if future.done() and not future.cancelled():  # in time, but a slow commit has held this task
                return future.result()
            raise OutcomeUnknown(
                f"the registry did not respond within {wait_s:g} s; this zone holds the write durably as position "
                f"{position} of its queue, and will send it, or park it for an operator if the registry refuses it"
            ) from None
        finally:
            del self.verdicts[position]

    def notify(self, write: PendingWrite, refusal: GatewayError | None) -> None:
        """Pass success, or the error `refusal`, to the client that waits for this write, if there is one."""
        future = self.verdicts.get(write.position)
        if future is None or future.done():
            return
        if refusal is None:
            future.set_result(None)
        else:
            future.set_exception(refusal)

    def notify_parked(self, parked: list[PendingWrite]) -> None:
        """End the waits for these parked writes with OutcomeUnknown."""
        for write in parked:
            message = (
                f"the write is parked as position {write.position} in the dead-letter queue: an operator must retry "
                "or discard it"
            )
            self.notify(write, OutcomeUnknown(message))


def client_error(error: Refusal) -> GatewayError:
    """Convert the registry's refusal into the error that the client gets."""
    code = error["code"]
    message = error["message"]
    if code in ("image_not_found", "image_deleted"):
        return NotFound(message)
    if code in ("protected", "forbidden"):
        return Forbidden(message)
    if code.startswith("home_zone"):
        return Degraded(message)
    if code == "invalid":
        return BadRequest(message)
    return Conflict(message)
