"""Zones: the addresses of other zones' gateways, from the registry. They are stored, so that a restart needs no
registry."""

import asyncio
import contextlib
import logging
from typing import Any, Protocol

from zonegw.config.gateway import INTERZONE_URL
from zonegw.config.limits import Limits
from zonegw.database import zone_end
from zonegw.database.quarantine import skipped
from zonegw.database.store import Store, Txn
from zonegw.errors import RegistryAway, RegistryRefused

logger = logging.getLogger(__name__)

_KEY = b"zones"


class Source(Protocol):
    """The registry's list of zones."""

    async def zones(self) -> dict[str, Any]: ...


def known_zones(txn: Txn) -> dict[str, list[str]]:
    """The URLs of the gateways, by zone."""
    return txn.row("meta", _KEY) or {}


class Zones:
    """The zones known here, at the gateway with this name."""

    def __init__(self, store: Store, source: Source, limits: Limits, gateway: str = "") -> None:
        self._gateway = gateway
        self._rivals: list[str] = []
        self._store = store
        self._source = source
        self._limits = limits
        self._changed = asyncio.Event()

    def endpoints(self, zone: str) -> list[str]:
        """URLs of the gateways of `zone`."""
        return known_zones(self._store.committed()).get(zone, [])

    def with_endpoints(self) -> list[str]:
        """Zones with at least one gateway that serves image data."""
        return sorted(zone for zone, endpoints in known_zones(self._store.committed()).items() if endpoints)

    async def refresh(self) -> None:
        """Read the zones from the registry."""
        answer = await self._source.zones()
        known: dict[str, list[str]] = {}
        retired = []
        for name, zone in answer.items():
            with skipped(f"zone {name}"):
                known[name] = _endpoints(zone)
                retired += [name] if "retired" in zone else []
                self._warn_of_rivals(name, zone.get("gateways") or {})
        read = self._store.read()
        if (known, retired) != (read.row("meta", _KEY), zone_end.retired_zones(read)):
            with self._store.transaction() as txn:
                txn.put_row("meta", _KEY, known)
                zone_end.set_retired_zones(txn, retired)
        await self._store.durable()

    def _warn_of_rivals(self, zone: str, gateways: dict[str, Any]) -> None:
        """The registry can't tell whether they still run, or are earlier names of this gateway."""
        rivals = sorted({name for name, one in gateways.items() if not one.get("revoked")} - {self._gateway})
        if self._gateway in gateways and rivals != self._rivals:
            self._rivals = rivals
            logger.warning(
                "zone %s has had other gateways: %s. If one still runs, no balancer may spread clients over it and "
                "this one, since they share neither queue nor data; `zonegw group init` makes a group that does",
                zone, ", ".join(rivals),
            )  # fmt: skip

    def changed(self) -> None:
        """A zone was added or changed: refresh now."""
        self._changed.set()

    async def run(self) -> None:
        """Refresh after changes and every `zones_refresh_s`; never returns."""
        while True:
            self._changed.clear()
            try:
                await self.refresh()
                await self._wait(self._limits.zones_refresh_s)
            except (RegistryAway, RegistryRefused):
                await asyncio.sleep(self._limits.retry_delay_max_s)

    async def _wait(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()


def _endpoints(zone: dict[str, Any]) -> list[str]:
    found = []
    for name, gateway in (zone.get("gateways") or {}).items():
        endpoint = gateway.get("endpoint")
        if endpoint and INTERZONE_URL.fullmatch(endpoint):
            found.append(endpoint)
        elif endpoint:
            logger.warning("the endpoint %r of gateway %s is not used: it must be https://HOST:PORT", endpoint, name)
    return list(dict.fromkeys(found))  # a gateway may have had other names
