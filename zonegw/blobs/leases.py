"""Leases: how the leader decides that an upload or import is dead.

A gateway process (a *holder*) has one lease for all its transfers, and renews it every second. Renewals are only in the
leader's memory, and a new leader grants every holder a full lease. Time counts only while the leader runs, so its own
pause ends no lease. Safety doesn't depend on time: a holder whose rows are gone can't finish.
"""

import asyncio
import logging
from collections import Counter
from typing import ClassVar, Protocol

from raftreg.service.workers import Worker, Workers
from zonegw.blobs.ledger.arrivals import Arrivals, Ticket, gateway_of
from zonegw.blobs.steps import FINISH_TIMEOUT_S, Handlers, Step
from zonegw.database.store import Store, Txn
from zonegw.stores.interface import Target

logger = logging.getLogger(__name__)

RENEW_S = 1.0
# Missed renewals that end a lease: far more than a live migration of the gateway, or a change of switches, takes.
LEASE_RENEWALS = 120
# Fewer missed renewals suffice if the gateway has restarted, or the client retries its upload.
CONTESTED_RENEWALS = 3
# How often per renewal interval a retried upload polls for the end of the earlier upload.
_POLLS = 10
_RECEIPTS_KEEP_S = 2 * FINISH_TIMEOUT_S
_RECEIPTS_AT_ONCE = 256


class Renew(Step[list[str]]):
    """A step that renews the lease of the process `holder`, and abandons its failed transfers (`Arrivals.abandon`).

    The result is the keys of the transfers that the process still holds.
    """

    patience_s: ClassVar[float] = 0.0

    holder: str
    abandoned: dict[str, Target | None]


class Jobs(Protocol):
    """The interface by which the leader finds the processes that run import jobs, and reassigns a dead one's jobs.

    Unlike uploads, imports need no client, so another process can take them over.
    """

    def holders(self) -> set[str]: ...

    def reassign(self, txn: Txn, holder: str, heir: str) -> None: ...


class Leases:
    """Tracks, at the zone's leader, which gateway processes are alive, and ends the transfers of dead ones.

    `holder` is the name of the leader's own process.
    """

    def __init__(self, store: Store, arrivals: Arrivals, jobs: Jobs, holder: str) -> None:
        self._store = store
        self._arrivals = arrivals
        self._jobs = jobs
        self._holder = holder
        # By holder, the renewals that it has missed in a row; by gateway, the holder that renewed last.
        self._missed: dict[str, int] = {}
        self._latest: dict[str, str] = {}
        self._renewals: Counter[str] = Counter()
        # The receipts that existed at the last step of their worker.
        self._old_receipts: list[bytes] = []

    def handlers(self) -> Handlers:
        return {Renew: self._renew}

    def holders(self, txn: Txn) -> set[str]:
        """Return the names of the gateway processes that have a transfer or an import in progress."""
        return {ticket.holder for ticket in self._arrivals.holders(txn)} | self._jobs.holders()

    async def _renew(self, step: Renew) -> list[str]:
        self._missed.pop(step.holder, None)
        self._renewals[step.holder] += 1
        self._latest[gateway_of(step.holder)] = step.holder
        if step.abandoned:
            with self._store.transaction() as txn:
                for key, written_to in step.abandoned.items():
                    self._arrivals.abandon(txn, Ticket(key, step.holder), written_to)
        return [ticket.key for ticket in self._arrivals.holders(self._store.read()) if ticket.holder == step.holder]

    def recover(self, txn: Txn) -> None:
        """End the transfers of the processes that a new leader knows to be dead: its gateway's earlier processes, and
        those from before the zone became a group.
        """
        own = gateway_of(self._holder)
        for holder in sorted(self.holders(txn) - {self._holder}):
            if not own or gateway_of(holder) in ("", own):
                self._end(txn, holder)

    async def contest(self, uuid: str, ticket: Ticket) -> None:
        """Before a new upload starts, wait briefly for any earlier upload to the same image to end.

        The client may just have aborted the earlier upload. If that upload's gateway doesn't renew its lease meanwhile,
        the upload is expired: the client may be retrying because that gateway died.
        """
        for key, row in self._arrivals.of_image(self._store.read(), uuid).items():
            if key != ticket.key and await self._is_holder_dead(
                uuid, Ticket(key, row.get("holder", "")), ticket.holder
            ):
                with self._store.transaction() as txn:
                    self._arrivals.expire(txn, key)

    async def _is_holder_dead(self, uuid: str, earlier: Ticket, requester: str) -> bool:
        holder = earlier.holder
        renewals = self._renewals[holder]
        missed = self._missed.get(holder, 0)
        polls = 0
        while earlier.key in self._arrivals.of_image(self._store.read(), uuid):
            is_alive = holder in (self._holder, requester) or self._renewals[holder] != renewals
            intervals_max = 1 if is_alive else CONTESTED_RENEWALS - missed
            if polls >= _POLLS * intervals_max:
                return not is_alive
            await asyncio.sleep(RENEW_S / _POLLS)
            polls += 1
        return False

    def workers(self) -> Workers:
        """Return the leader's workers, which end expired leases and delete old receipts."""
        return {
            "leases": Worker(self._end_expired, RENEW_S, waits_first=True),
            "receipts": Worker(self._drop_old_receipts, _RECEIPTS_KEEP_S),
        }

    async def _end_expired(self) -> None:
        """End the transfers, and take over the imports, of gateway processes that no longer renew their lease.

        Each call counts as one renewal interval.
        """
        others = sorted(self.holders(self._store.read()) - {self._holder})
        self._missed = {holder: self._missed.get(holder, -1) + 1 for holder in others}
        for holder in self._renewals.keys() - {*others, *self._latest.values()}:
            del self._renewals[holder]
        for holder, missed in self._missed.items():
            has_restarted = self._latest.get(gateway_of(holder), holder) != holder
            if not holder or missed >= (CONTESTED_RENEWALS if has_restarted else LEASE_RENEWALS):
                with self._store.transaction() as txn:
                    self._end(txn, holder)

    def _end(self, txn: Txn, holder: str) -> None:
        keys = [ticket.key for ticket in self._arrivals.holders(txn) if ticket.holder == holder]
        for key in keys:
            self._arrivals.expire(txn, key)
        self._jobs.reassign(txn, holder, self._holder)
        if keys and gateway_of(holder):
            logger.warning(
                "%d uploads are discarded: their process at gateway %s is gone or unreachable",
                len(keys),
                gateway_of(holder),
            )

    async def _drop_old_receipts(self) -> None:
        """Delete the records of finished transfers that existed at the previous call. No retry needs them any more."""
        old = self._old_receipts
        self._old_receipts = []
        for start in range(0, len(old), _RECEIPTS_AT_ONCE):
            with self._store.transaction() as txn:
                self._arrivals.drop_receipts(txn, old[start : start + _RECEIPTS_AT_ONCE])
            await self._store.pause()
        self._old_receipts = self._arrivals.receipts(self._store.read())
