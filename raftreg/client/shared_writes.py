"""Lets concurrent writes of images share a request to the batch route (`raftreg.client.shared_requests`).

A write's operation in a batch becomes the same command as its own request, with the same idempotency key. So the
registry recognises a retry in either form, and a write can always fall back to its own request. It does so when the
registry refuses a whole batch, as for one invalid or forbidden operation. Each caller then gets the result or the error
that it would have got alone.
"""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from raftreg import errors
from raftreg.client.shared_requests import Call, SharedRequests, copy_of
from raftreg.client.transport import Attempt, Document
from raftreg.protocol import wire
from raftreg.wan.paths import Paths

WRITES_MAX = 128
"""The most writes in one request. It bounds the response, and the time for which other clients' writes wait."""
_BYTES_MAX = 256 * 1024  # a quarter of the default limit of a body
# A larger write gains little from sharing, and would make the other callers wait.
_WRITE_BYTES_MAX = _BYTES_MAX // 16
# Other keys may change on their way in a header, which loses the spaces around its value.
_PLAIN_KEY = re.compile(r"[!-~]+")
# Errors that each write would get alone too. The request has had its retries for them.
_COMMON_ERRORS = (
    errors.Indefinite,
    errors.NotLeader,
    errors.NoQuorum,
    errors.Overloaded,
    errors.TooManyRequests,
    errors.WrongCluster,
)
# Errors that don't rule out that an earlier attempt is applied.
_INCONCLUSIVE_ERRORS = (*_COMMON_ERRORS, errors.Unavailable, errors.StorageFull)


@dataclass(slots=True)
class Write:
    """One write of an image, as a request of its own and as the operation of a batch.

    `operation` lacks the key. It is None if the arguments have no exact equivalent in a batch.
    """

    attempt: Attempt
    operation: Document | None
    encoded: bytes = b""
    # Whether a batch with this write may have been applied.
    may_be_applied: bool = False

    @property
    def key(self) -> str:
        return self.attempt.headers[wire.HEADER_KEY]


class SharedWrites(SharedRequests[Write, Document | None]):
    """Combines concurrent writes that have the same `headers` into batches.

    `send(attempt, deadline_s)` makes one request that is safe to repeat. A call's result None means that its write must
    be sent alone.
    """

    def __init__(
        self, send: Callable[[Attempt, float], Awaitable[Document]], headers: dict[str, str], paths: Paths
    ) -> None:
        super().__init__(_BYTES_MAX)
        self.headers = headers
        self._send = send
        self._paths = paths

    async def write(self, write: Write, deadline_s: float) -> Document:
        """Apply a write, and return the response that its own request would get."""
        deadline = time.monotonic() + deadline_s
        if (ok := await self._call(write, deadline_s)) is not None:
            return ok
        try:
            return await self._send(write.attempt, deadline - time.monotonic())
        except _INCONCLUSIVE_ERRORS as error:
            if write.may_be_applied and error.definite:
                raise errors.OutcomeUnknown(
                    f"an earlier attempt may have been applied; the last one failed: {error.message}", key=write.key
                ) from None
            raise

    def _size_of(self, write: Write) -> int | None:
        if write.operation is None or not _PLAIN_KEY.fullmatch(write.key):
            return None
        write.operation["key"] = write.key
        write.encoded = wire.pack(write.operation)
        size = len(write.encoded)
        return max(size, _BYTES_MAX // WRITES_MAX) if size <= _WRITE_BYTES_MAX else None

    def _may_overtake(self) -> bool:
        """Return true unless the registry is busy. A request can be slow because of its link, or of one write in it."""
        return not self._paths.is_busy

    async def _send_alone(self, write: Write, deadline_s: float) -> Document:
        return await self._send(write.attempt, deadline_s)

    async def _send_together(self, calls: list[Call[Write, Document | None]], deadline_s: float) -> None:
        if len(calls) == 1:
            ok = await self._send_alone(calls[0].item, deadline_s)
            if not calls[0].result.done():
                calls[0].result.set_result(ok)
            return
        included = calls

        def encode() -> bytes:
            """Leave out the calls that have ended: a late write could undo what its caller has written since."""
            nonlocal included
            included = [call for call in calls if not call.result.done()]
            return wire.encode_page("operations", [call.item.encoded for call in included], {}, as_msgpack=True)

        headers = {**self.headers, "Content-Type": wire.MSGPACK}
        batch = Attempt("POST", f"{wire.PREFIX}/batch", None, None, headers, encode=encode)
        results: list[Document | None]
        try:
            results = (await self._send(batch, deadline_s))["results"]
        except _COMMON_ERRORS:
            raise
        except errors.RegistryError:
            results = [None] * len(included)
        for call, result in zip(included, results, strict=True):
            if not call.result.done():
                call.item.may_be_applied = batch.ever_sent
                _deliver(call, result)

    def _error_for(self, write: Write, error: errors.RegistryError) -> errors.RegistryError:
        own = copy_of(error)
        if not own.definite:
            own.details["key"] = write.key
        return own


def _deliver(call: Call[Write, Document | None], result: Document | None) -> None:
    """Give a call the result of its operation. If that leaves the outcome open, the call is repeated alone."""
    if result is None:
        call.result.set_result(None)
    elif "ok" in result:
        call.result.set_result(result["ok"])
    else:
        error = errors.refusal(result["error"])
        call.item.may_be_applied |= not error.definite
        if call.item.may_be_applied and isinstance(error, _INCONCLUSIVE_ERRORS):
            call.result.set_result(None)
        else:
            call.result.set_exception(error)
