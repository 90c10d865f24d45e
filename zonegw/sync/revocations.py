"""Fetches certificate revocations from the registry and stores them permanently.

So a restart needs no registry, and a restored registry gets its lost revocations back.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterable

import msgspec

from raftreg.client.revocation_reads import PAGE_MAX
from raftreg.credentials.holder import CHECK_S, CertificateHolder
from raftreg.credentials.revocations import BUCKETS, Revocation, RevocationList
from raftreg.service.human_values import first_names
from raftreg.service.problems import Problem
from raftreg.service.workers import Worker
from zonegw.config.limits import Limits
from zonegw.database import schema
from zonegw.database.store import Store, Txn, u64
from zonegw.errors import RegistryAway, RegistryRefused
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

LEADER_EVERY_PERIODS = 20
"""The interval, in multiples of `zones_refresh_s`, at which revocations are fetched from the registry's leader too.

In between, the leader is skipped as long as the link is up, nothing changes, and two other configured peers respond
with a current state.
"""
# A poll that brings this many new revocations may have left out others, so the next poll follows at once.
_CATCHING_UP_MIN = PAGE_MAX // 4
# The buckets that one transaction writes. Each has up to about 33 KB.
_BUCKETS_AT_ONCE = 16


class Revocations:
    """Synchronises certificate revocations between the registry, the zone's database and the credentials in `holder`.

    The stored revocations are in force when the constructor returns.
    """

    def __init__(self, store: Store, uplink: Uplink, holder: CertificateHolder, limits: Limits) -> None:
        self._store = store
        self._uplink = uplink
        self._holder = holder
        self._limits = limits
        self._wake = asyncio.Event()
        self._has_changed = True
        self._periods = 0  # since the leader was last asked
        self._lost: dict[Revocation, str] = {}
        uplink.on_revocation(self._note_change)
        uplink.on_link_change(lambda _up: self._note_change())
        self._loaded_digest: bytes | None = None
        self._load_if_changed()
        self.problem = Problem("revocations", logger, self._describe_problem)

    def _note_change(self) -> None:
        self._has_changed = True
        self._wake.set()

    def _describe_problem(self) -> str | None:
        """Return the status message about revocations that the registry has lost, as in a restore, and refuses to
        accept again.
        """
        names = first_names([f"{lost.role} {lost.name} ({reason})" for lost, reason in self._lost.items()])
        return f"the registry has lost the revocation of {names}: run `raftreg certificate revoke`" if names else None

    def worker(self) -> Worker:
        """Return the worker that keeps the revocations current.

        The leader fetches them from the registry after each change and every `zones_refresh_s`. That continues while
        the link is down, because a compromised peer may have caused the outage. Other gateways load the stored ones.
        """
        if self._store.is_writable:
            return Worker(self._fetch, self._limits.zones_refresh_s, self._wake)
        return Worker(self._load_stored, CHECK_S)

    async def _load_stored(self) -> None:
        self._load_if_changed()

    def _load_if_changed(self) -> None:
        """Put the stored revocations into force, unless they are the same as at the last call."""
        read = self._store.read()
        digest = read.get(schema.REVOCATIONS_DIGEST)
        if digest != self._loaded_digest:
            self._holder.add_revocations(stored_revocations(read))
            self._loaded_digest = digest

    async def _fetch(self) -> None:
        self._periods = 0 if self._has_changed else (self._periods + 1) % LEADER_EVERY_PERIODS
        self._has_changed = False
        await self._refresh(spare_leader=self._periods > 0 and self._uplink.up)

    async def _refresh(self, *, spare_leader: bool = False) -> None:
        known = self._holder.revocation_list
        count_before = len(known)
        news = await self._uplink.revocations(known, spare_leader=spare_leader)
        if not news:
            return
        self._holder.add_revocations({revocation for peer in news for revocation in peer.revocations})
        await self._save(known)
        if len(known) - count_before >= _CATCHING_UP_MIN:
            self._wake.set()
            return
        is_settled = spare_leader and not self._lost and any(peer.has_known for peer in news)
        if known and self._uplink.up and not is_settled:
            with contextlib.suppress(RegistryAway, RegistryRefused):
                self._lost = await self._uplink.offer_revocations(known)

    async def _save(self, known: RevocationList) -> None:
        """Store the buckets of `known` that have changed, and then its digest, which makes other gateways load them."""
        digest = known.digest()
        if not known or digest == self._store.read().row(schema.REVOCATIONS_DIGEST):
            return
        for first in range(0, BUCKETS, _BUCKETS_AT_ONCE):
            read = self._store.read()
            rows = {u64(bucket): as_rows(known.bucket(bucket)) for bucket in range(first, first + _BUCKETS_AT_ONCE)}
            changed = [key for key, row in rows.items() if row and row != read.row(schema.REVOCATION_BUCKETS, key)]
            if changed:
                with self._store.transaction() as txn:
                    for key in changed:
                        txn.put_row(schema.REVOCATION_BUCKETS, key, rows[key])
                await self._store.durable()
        with self._store.transaction() as txn:
            txn.set_row(schema.REVOCATIONS_DIGEST, digest)


def stored_revocations(txn: Txn) -> list[Revocation]:
    """Return the revocations in the zone's database. Their signatures are not verified."""
    buckets = [txn.row(schema.REVOCATION_BUCKETS, u64(bucket)) or [] for bucket in range(BUCKETS)]
    return msgspec.convert([row for bucket in buckets for row in bucket], list[Revocation])


def as_rows(revocations: Iterable[Revocation]) -> list[dict[str, object]]:
    """Return revocations in the form in which a bucket stores them."""
    return [msgspec.structs.asdict(revocation) for revocation in revocations]
