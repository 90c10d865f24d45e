"""Stops the allocation of IDs once a witness has proved that the registry was rolled back, until a new epoch.

A voter gives receipts for its applied position to gateways, observers and the other voters. Its first linearizable read
after a start is its **baseline**, which includes everything that was ever committed before that start. So a receipt of
an earlier process beyond the baseline proves that committed entries are lost, however far the registry has got since.
No clock and no leader's word takes part, so neither a failover nor a deposed leader can cause a false proof.

For example, a voter issues a receipt for the next ID 2,001. All disks are then reverted to the next ID 1,001, which
becomes the baseline. The receipt proves the rollback even when the registry has reached ID 5,000 again.

The finding is not part of the replicated state, so that it works at every feature level. Each peer keeps it in a file,
and passes it to the voters until all have it.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from raftreg import errors
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import Document, Requests
from raftreg.client.witness import ReceiptFile, present
from raftreg.peer.peer import Peer
from raftreg.protocol.receipts import Receipt, Rollback
from raftreg.service.problems import Problem
from raftreg.service.workers import Due, Worker
from raftreg.state.encoding.tables import read_shared_head
from raftreg.state.ids.epochs import epoch_began_us
from raftreg.state.schema import Command
from raftreg.storage.durable import replace_file
from raftreg.storage.identity import Identity

logger = logging.getLogger(__name__)

ALLOCATING = frozenset(
    {"allocate_ids", "grant_block", "create_image", "import_image", "offer_copy", "atomic", "session_operation"}
)
"""The commands that may issue IDs, or give a number to an image."""
EXCHANGE_PERIOD_S = 10.0
"""How often a peer fetches new receipts from the voters, if the position has changed."""
_SPREAD_RETRY_S = 1.0
# An unreachable voter delays a peer's start by these times. An observer may have a slow link.
_VOTER_START_MAX_S = 1.0
_OBSERVER_START_MAX_S = 5.0
_EPOCH_STEP = 2  # a recovery uses two epochs
_FILE = "rolled-back.json"


def stored_rollback(data_dir: Path, identity: Identity) -> Rollback | None:
    """Return the rollback that a peer has recorded for its present cluster and epoch, or None."""
    with suppress(OSError, ValueError, msgspec.DecodeError):  # its witnesses still have the proof
        rollback = msgspec.json.decode((data_dir / _FILE).read_bytes(), type=Rollback)
        return rollback if _is_current(rollback, identity) else None
    return None


def _is_current(rollback: Rollback, identity: Identity) -> bool:
    return (rollback.cluster_id, rollback.epoch) == (identity.cluster_id, identity.epoch)


class RollbackGuard:
    """Issues and examines this voter's receipts, holds those of the other voters, and refuses allocations."""

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._identity = peer.store.identity
        purpose = f"raftreg receipts of cluster {self._identity.cluster_id}".encode()
        self._secret = hmac.digest(peer.config.tls.key.read_bytes(), purpose, "sha256")
        self._is_asking = False
        self._read_index: int | None = None
        self._baseline: Receipt | None = None
        self._issued: tuple[tuple[int, int], str] | None = None
        self._file = ReceiptFile(peer.config.data_dir)
        self._held = self._file.load()
        self._exchanged: tuple[object, ...] | None = None
        self._client: Requests | None = None
        self._wake = asyncio.Event()
        self._path = peer.config.data_dir / _FILE
        self.rollback = stored_rollback(peer.config.data_dir, self._identity)
        self._is_stored = True
        self.problem = Problem("rollback", logger, self._describe, level=logging.ERROR)
        peer.on_tick(lambda _seconds: self._seek_baseline())
        peer.leadership.on_change(self._present_soon)

    # -- the refusal ----------------------------------------------------------------------------------------------

    def admit(self, commands: Sequence[Command]) -> None:
        """Raise RolledBack if the registry is known to be rolled back, and a command may allocate."""
        if self.rollback is not None and any(command["op"] in ALLOCATING for command in commands):
            raise errors.RolledBack(str(self._describe()))

    def _describe(self) -> str | None:
        if self.rollback is None:
            return None
        option = f" --epoch {self.rollback.next_epoch}" if self.rollback.next_epoch else ""
        return (
            f"the registry was rolled back, and allocates no IDs or image numbers: {self.rollback.evidence}. Stop all "
            f"peers, and run `raftreg recover --from-survivor DIR{option}` for the voter with the newest state"
        )

    def adopt(self, rollback: Rollback) -> None:
        """Stop the allocation durably, unless the rollback is one of another epoch or cluster."""
        if self.rollback is None and _is_current(rollback, self._identity):
            self.rollback = rollback
            self._is_stored = False
            self._wake.set()
            self.problem.messages()  # logs it at once
            with suppress(OSError):  # the worker tries again
                self._store_rollback()

    def _store_rollback(self) -> None:
        if not self._is_stored:
            replace_file(self._path, msgspec.json.encode(self.rollback).decode())
            self._is_stored = True

    # -- this voter's receipts ------------------------------------------------------------------------------------

    def _seek_baseline(self) -> None:
        """Request a read index, and take the baseline once that index is applied. Call it after each tick."""
        raft = self._peer.raft
        if self._baseline is not None or self._identity.observer:
            return
        if self._read_index is not None and raft.applied >= self._read_index:
            began_us = epoch_began_us(self._peer.reads.view())
            run = secrets.token_hex(6)
            self._baseline = Receipt(self._identity.peer, run, self._identity.epoch, began_us, *self._counters())
        elif self._read_index is None and not self._is_asking and raft.leader is not None:
            self._is_asking = True
            raft.read_index(self._note_read_index)
            if raft.is_leader:
                self._peer.wake()

    def _note_read_index(self, index: int | None) -> None:
        self._read_index = index
        self._is_asking = False

    def _counters(self) -> tuple[int, int]:
        head = read_shared_head(self._peer.reads.view())
        return head.next_id, head.revision

    def issue(self) -> str | None:
        """Return a receipt for the applied position. Return None at an observer, and before the baseline is known."""
        if self._baseline is None:
            return None
        counters = self._counters()
        if self._issued is None or self._issued[0] != counters:
            receipt = self._baseline._replace(next_id=counters[0], revision=counters[1])
            self._issued = counters, str(receipt.signed(self._secret))
        return self._issued[1]

    def examine(self, receipts: Iterable[str], witness: str) -> None:
        """Stop the allocation if one of the receipts is this voter's, and the state lacks its position."""
        if (baseline := self._baseline) is None:
            return
        for receipt in filter(None, map(Receipt.parse, receipts)):
            if receipt.is_signed_with(self._secret) and (lost := self._describe_loss(receipt, baseline)):
                next_epoch = receipt.epoch + _EPOCH_STEP if receipt.epoch > baseline.epoch else None
                evidence = f"{witness} has proved that {lost}"
                self.adopt(Rollback(self._identity.cluster_id, self._identity.epoch, evidence, next_epoch))

    def _describe_loss(self, receipt: Receipt, baseline: Receipt) -> str | None:
        """Return what the state lacks of an authentic receipt's position, or None."""
        if receipt.epoch > baseline.epoch:
            return f"it had reached epoch {receipt.epoch}, and it is back in epoch {baseline.epoch}"
        if (receipt.epoch, receipt.epoch_began_us) != (baseline.epoch, baseline.epoch_began_us):
            return None
        # This process is ahead of its own receipts, unless a snapshot of the machine's memory was restored.
        next_id, revision = self._counters() if receipt.run == baseline.run else (baseline.next_id, baseline.revision)
        if receipt.next_id <= next_id and receipt.revision <= revision:
            return None
        return (
            f"it had issued IDs up to {receipt.next_id - 1} at revision {receipt.revision}, and it resumed with IDs up "
            f"to {next_id - 1} at revision {revision}"
        )

    # -- this peer as a witness -----------------------------------------------------------------------------------

    def worker(self) -> Worker:
        """Return the worker that exchanges receipts with the voters, and passes a known rollback to them."""
        return Worker(self._keep_exchanging, EXCHANGE_PERIOD_S, self._wake, waits_first=True)

    async def exchange_before_start(self) -> None:
        """Present the stored receipts, and ask for a known rollback, before this peer runs Raft.

        A rolled-back leader would end this process by replacing its applied entries. And if this voter is elected, it
        must know of a rollback that was found while it was down.
        """
        if self._held:
            with suppress(TimeoutError):
                async with asyncio.timeout(_OBSERVER_START_MAX_S if self._identity.observer else _VOTER_START_MAX_S):
                    await self._exchange()

    def _present_soon(self) -> None:
        if self._held or self.rollback is not None:
            self._wake.set()

    async def _keep_exchanging(self) -> Due | None:
        raft = self._peer.raft
        state = (raft.term, raft.leader, raft.applied, self.rollback)
        if state != self._exchanged and await self._exchange():
            self._exchanged = state
        self._store_rollback()
        is_spreading = self.rollback is not None and self._exchanged != state
        return Due(_SPREAD_RETRY_S) if is_spreading else None

    async def _exchange(self) -> bool:
        """Present the held receipts to the other voters, and keep their new ones. Return whether all have examined
        them, or can't.
        """
        urls = {name: url for name, url in self._peer.addresses.api().items() if name != self._identity.peer}
        if not urls:
            return True
        known = None if self._identity.observer else self.rollback
        body = {"receipts": list(map(str, self._held.values())), "rollback": msgspec.to_builtins(known)}
        are_done = await asyncio.gather(*(self._present(name, url, body) for name, url in urls.items()))
        self._held = {name: receipt for name, receipt in self._held.items() if name in urls}
        await self._file.save(self._held.values())
        return all(are_done)

    async def _present(self, voter: str, url: str, body: Document) -> bool:
        if self._client is None:
            tls = self._peer.holder.api_client_context(observers=False) if self._peer.config.api_tls else None
            self._client = Requests([url], ssl=tls, adaptive=True, any_cluster=True)
        try:
            response = await present(self._client, Endpoint(url.rstrip("/")), body)
        except errors.RegistryError as error:
            return isinstance(error, errors.NotFound)  # a voter of the previous release
        if response["rollback"] is not None:
            self.adopt(msgspec.convert(response["rollback"], Rollback))
        receipt = Receipt.parse(response["receipt"])
        if receipt is not None and receipt.peer == voter and response["rollback"] is None:
            self._held[voter] = receipt
        return receipt is not None

    async def aclose(self) -> None:
        if self._client is not None:
            await self._client.close()
