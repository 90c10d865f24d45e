"""Keeps the voters' receipts (`raftreg.protocol.receipts`), and presents them when the registry may be rolled back."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from raftreg import errors
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import Attempt, Document, Requests
from raftreg.protocol import wire
from raftreg.protocol.receipts import RECEIPTS_MAX, Receipt
from raftreg.service.workers import WHEN_WOKEN, Due, Worker
from raftreg.storage.durable import replace_file

logger = logging.getLogger(__name__)

SAVE_PERIOD_S = 5.0
"""How often a changing receipt is written to the disk. A crash leaves a receipt of at most this age."""
_RETRY_MIN_S = 0.25
_RETRY_MAX_S = 30.0
_PRESENT_MAX_S = 10.0


async def present(client: Requests, endpoint: Endpoint, body: Document) -> Document:
    """Present receipts to one peer, without a retry, and return its response. Raises RegistryError."""
    headers = {**client.headers, "Content-Type": wire.MSGPACK}
    attempt = Attempt("POST", f"{wire.PREFIX}/receipts", None, wire.pack(body), headers, is_single=True)
    return await client.once(attempt, endpoint, _PRESENT_MAX_S)


class ReceiptFile:
    """The file in which a witness keeps its receipts across restarts, one on each line."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / "registry-receipts"
        self._text = ""
        with suppress(OSError, ValueError):
            self._text = self._path.read_text(encoding="ascii")

    def load(self) -> dict[str, Receipt]:
        """Return the highest stored receipt of each voter."""
        receipts = filter(None, map(Receipt.parse, self._text.splitlines()[:RECEIPTS_MAX]))
        return {receipt.peer: receipt for receipt in sorted(receipts, key=lambda receipt: receipt.position)}

    async def save(self, receipts: Iterable[Receipt]) -> None:
        """Store the receipts if they have changed. A failure is only logged, since they remain in memory."""
        text = "".join(f"{receipt}\n" for receipt in receipts)
        if text == self._text:
            return
        try:
            await asyncio.to_thread(replace_file, self._path, text)
            self._text = text
        except OSError as error:
            logger.info("%s can't be written: %s", self._path, error)


class Witness:
    """Collects the receipts in a gateway's heartbeat responses, and presents the last one before each discontinuity.

    A receipt supersedes an earlier one of the same process. Any other receipt is *unconfirmed*: it is kept and
    presented until its voter has found the registry's state to include it.
    """

    def __init__(self, client: Requests, data_dir: Path) -> None:
        self._client = client
        self._file = ReceiptFile(data_dir)
        self._unconfirmed = self._file.load()
        self._latest: Receipt | None = None
        self._wake = asyncio.Event()
        self._retry_s = _RETRY_MIN_S
        self._present_at = 0.0

    def note(self, text: object) -> None:
        """Take the receipt of a heartbeat's response. Anything else, such as None, is ignored."""
        receipt = Receipt.parse(text)
        before = self._latest
        if receipt is None or receipt == before:
            return
        self._latest = receipt
        if before is not None and before.run == receipt.run and before.position <= receipt.position:
            return
        if before is not None and len(self._unconfirmed) < RECEIPTS_MAX - 1:
            held = self._unconfirmed.get(before.peer, before)
            self._unconfirmed[before.peer] = max(held, before, key=lambda candidate: candidate.position)
        self._unconfirmed = {
            peer: held for peer, held in self._unconfirmed.items() if held.position != receipt.position
        }
        self._retry_s = _RETRY_MIN_S
        self._present_at = 0.0
        self._wake.set()

    def worker(self) -> Worker:
        """Return the worker that stores and presents the receipts. It begins with the first receipt."""
        return Worker(self._step, wake=self._wake)

    async def _step(self) -> Due:
        if self._latest is None:
            return WHEN_WOKEN
        if self._unconfirmed and time.monotonic() >= self._present_at:
            self._present_at = time.monotonic() + self._retry_s
            self._retry_s = min(2 * self._retry_s, _RETRY_MAX_S)
            await asyncio.gather(*map(self._present, list(self._unconfirmed.values())))
        await self.save()
        until_retry_s = max(0.0, self._present_at - time.monotonic())
        return Due(min(until_retry_s, SAVE_PERIOD_S) if self._unconfirmed else SAVE_PERIOD_S)

    async def save(self) -> None:
        if self._latest is not None:
            await self._file.save([*self._unconfirmed.values(), self._latest])

    async def _present(self, receipt: Receipt) -> None:
        voters = self._client.endpoints.voters()
        named = [endpoint for endpoint in voters if endpoint.name == receipt.peer]
        candidates = named or [endpoint for endpoint in voters if endpoint.name is None]
        is_done = await asyncio.gather(*(self._is_done_with(endpoint, receipt) for endpoint in candidates))
        if all(is_done) and self._unconfirmed.get(receipt.peer) == receipt:
            del self._unconfirmed[receipt.peer]

    async def _is_done_with(self, endpoint: Endpoint, receipt: Receipt) -> bool:
        """Present a receipt at one endpoint, and return whether that need not be repeated."""
        try:
            response = await present(self._client, endpoint, {"receipts": [str(receipt)]})
        except errors.RegistryError as error:
            return isinstance(error, errors.NotFound)  # a peer of the previous release
        if response.get("peer") != receipt.peer:
            return True
        # A proof is kept until a new epoch, in case the disks are rolled back once more.
        return response.get("receipt") is not None and response.get("rollback") is None
