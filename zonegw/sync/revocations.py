"""Revoked certificates, from the registry. They are stored for good, so that a restart needs no registry."""

import asyncio
import contextlib

import msgspec

from raftreg.credentials.holder import CHECK_S, Holder
from raftreg.credentials.revocations import Revocation
from zonegw.config.limits import Limits
from zonegw.database.store import Store, Txn
from zonegw.sync.uplink import Uplink

_KEY = b"revocations"


class Revocations:
    """Keeps those of `holder` in step with the zone's database, and that with the registry. The stored ones are in
    force when the constructor returns."""

    def __init__(self, store: Store, uplink: Uplink, holder: Holder, limits: Limits) -> None:
        self._store, self._uplink, self._holder, self._limits = store, uplink, holder, limits
        self._changed = asyncio.Event()
        self._lost: list[Revocation] = []
        uplink.on_revocation(self._changed.set)
        uplink.on_link_change(lambda _up: self._changed.set())
        holder.learn(_stored(store.read()))

    @property
    def problem(self) -> str | None:
        """Which revocations the registry has lost, as by a restore."""
        names = ", ".join(f"{one.role} {one.name}" for one in self._lost)
        return f"the registry has lost the revocation of {names}: run `raftreg certificate revoke`" if names else None

    async def follow(self) -> None:
        """Learn what the leader of the group stores; never returns."""
        while True:
            self._holder.learn(_stored(self._store.read()))
            await asyncio.sleep(CHECK_S)

    async def run(self) -> None:
        """Ask the registry after changes and every `zones_refresh_s`; never returns. It asks also while the link is
        down: a stolen peer may have brought that about."""
        while True:
            self._changed.clear()
            await self._refresh()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._limits.zones_refresh_s):
                    await self._changed.wait()

    async def _refresh(self) -> None:
        found = await self._uplink.revocations()
        if found is None:
            return
        self._holder.learn(found)
        known, there = self._holder.revocations, set(found)
        if self._uplink.up:  # otherwise only an outdated observer may have answered
            self._lost = [one for one in known if one not in there]
        if known != _stored(self._store.read()):
            with self._store.transaction() as txn:
                txn.put_row("meta", _KEY, [msgspec.structs.asdict(one) for one in known])


def _stored(txn: Txn) -> list[Revocation]:
    return msgspec.convert(txn.row("meta", _KEY) or [], list[Revocation])
