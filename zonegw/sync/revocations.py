"""Fetches certificate revocations from the registry and stores them permanently.

So a restart needs no registry, and a restored registry gets its lost revocations back.
"""

import asyncio
import contextlib
import logging

import msgspec

from raftreg.credentials.holder import CHECK_S, CertificateHolder
from raftreg.credentials.revocations import Revocation
from raftreg.service.problems import Problem
from raftreg.service.workers import Worker
from zonegw.config.limits import Limits
from zonegw.database import schema
from zonegw.database.store import Store, Txn
from zonegw.errors import RegistryAway, RegistryRefused
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

LEADER_EVERY_PERIODS = 20
"""The interval, in multiples of `zones_refresh_s`, at which revocations are fetched from the registry's leader too.

In between, the leader is skipped as long as the link is up, nothing changes, and two other configured peers respond
with a current state.
"""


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
        holder.add_revocations(_stored(store.read()))
        self.problem = Problem("revocations", logger, self._describe_problem)

    def _note_change(self) -> None:
        self._has_changed = True
        self._wake.set()

    def _describe_problem(self) -> str | None:
        """Return the status message about revocations that the registry has lost, as in a restore, and refuses to
        accept again.
        """
        names = ", ".join(
            f"{revocation.role} {revocation.name} ({reason})" for revocation, reason in self._lost.items()
        )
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
        self._holder.add_revocations(_stored(self._store.read()))

    async def _fetch(self) -> None:
        self._periods = 0 if self._has_changed else (self._periods + 1) % LEADER_EVERY_PERIODS
        self._has_changed = False
        await self._refresh(spare_leader=self._periods > 0 and self._uplink.up)

    async def _refresh(self, *, spare_leader: bool = False) -> None:
        fetched = await self._uplink.revocations(spare_leader=spare_leader)
        if fetched is None:
            return
        self._holder.add_revocations(fetched)
        known = self._holder.revocations
        if known != _stored(self._store.read()):
            with self._store.transaction() as txn:
                txn.set_row(schema.REVOCATIONS, [msgspec.structs.asdict(revocation) for revocation in known])
        is_settled = spare_leader and not self._lost and set(known) <= set(fetched)
        if known and self._uplink.up and not is_settled:
            with contextlib.suppress(RegistryAway, RegistryRefused):
                self._lost = await self._uplink.offer_revocations(known)


def _stored(txn: Txn) -> list[Revocation]:
    return msgspec.convert(txn.row(schema.REVOCATIONS) or [], list[Revocation])
