"""Fetches the addresses of other zones' gateways from the registry, and stores them so that a restart works offline.

The changefeed delivers each changed zone. If each gateway then read all zones, the leader's work would grow with the
square of their number. But the feed may come from an observer, which is trusted less than the leader. So only the
leader's list can mark a zone as retired, and that list periodically replaces all that the feed has delivered. The
leader sends the list only if its digest differs from the stored digest.
"""

import asyncio
import contextlib
import hashlib
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Protocol

import msgspec

from raftreg.client.relays import Directory
from raftreg.service.workers import Delays, Worker
from zonegw.config.gateway import INTERZONE_URL
from zonegw.config.limits import Limits
from zonegw.database import restrictions, schema, zone_end
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import DamagedRow, Store, Txn
from zonegw.database.zone_directory import known_zones
from zonegw.errors import RegistryAway, RegistryRefused, StorageFull
from zonegw.records import Position
from zonegw.sync.restrictions import Restrictions, RestrictionsLink, restriction_in

logger = logging.getLogger(__name__)

FEED_TRUSTED_PERIODS = 20
"""The interval, in multiples of `zones_refresh_s`, between two reads of the zone list while the changefeed is
current.
"""


class Source(RestrictionsLink, Protocol):
    """The part of the uplink that fetches the registry's list of zones."""

    async def directory(self, known: str | None) -> Directory: ...


def _hash_of_rows(txn: Txn) -> bytes:
    """Return a hash of the stored zone rows, to detect that the changefeed has changed them."""
    retired = msgspec.msgpack.encode(zone_end.retired_zones(txn))
    # The prefix is part of the stored format: a hash without it covers no restrictions.
    return hashlib.sha256(b"restrictions" + retired + (txn.get(schema.ZONES) or b"")).digest()


class Zones:
    """The local directory of all zones and their gateways' URLs. `gateway` is this gateway's own name."""

    def __init__(self, store: Store, source: Source, limits: Limits, gateway: str = "") -> None:
        self._gateway = gateway
        self._other_gateways: list[str] = []
        self._serving: tuple[object, list[str]] = None, []
        self._store = store
        self._source = source
        self.restrictions = Restrictions(store, source)
        self._epoch = 0
        self._limits = limits
        self._refresh_requested = asyncio.Event()
        self._periods_to_skip = 0
        # The number of the latest fetch of the list that has begun, and of the latest whose restrictions are stored.
        self.fetches_begun = 0
        self.fetches_done = 0
        self.was_fetched = asyncio.Event()
        # The list and the feed can overtake each other. These zones came from the feed since the list was last
        # requested:
        self._taken: dict[str, tuple[int, list[str]]] = {}  # version and endpoints
        self._listed_versions: dict[str, int] = {}

    def endpoints(self, zone: str) -> list[str]:
        """Return the URLs of the gateways of `zone`; an empty list for an unknown zone."""
        return known_zones(self._store.committed()).get(zone, [])

    def with_endpoints(self) -> list[str]:
        """Return the sorted names of the zones with a gateway that serves image data. Don't modify the list."""
        known = known_zones(self._store.committed())
        if known is not self._serving[0]:
            self._serving = known, sorted(zone for zone, endpoints in known.items() if endpoints)
        return self._serving[1]

    def count(self) -> int:
        """Return the number of known zones that are not retired; 0 if their row is corrupt."""
        read = self._store.committed()
        with contextlib.suppress(DamagedRow):
            return len(known_zones(read).keys() - zone_end.retired_zones(read))
        return 0

    async def refresh(self) -> None:
        """Fetch the list of zones from the registry if it has changed, and store it."""
        self._taken = {}
        self.fetches_begun += 1
        number = self.fetches_begun
        read = self._store.read()
        digest, stored_hash = read.row(schema.ZONES_DIGEST) or (None, None)
        digest, listed = await self._source.directory(digest if stored_hash == _hash_of_rows(read) else None)
        if listed is not None:
            await self.restrictions.update(listed)
        self.fetches_done = number
        self.was_fetched.set()
        if listed is None:
            return
        self._listed_versions = {name: _version(zone) for name, zone in listed.items()}
        known: dict[str, list[str]] = {}
        retired = []
        for name, zone in listed.items():
            with skip_bad_record(f"zone {name}"):
                known[name] = _endpoints(zone)
                if "retired" in zone:
                    retired.append(name)
                self._warn_of_other_gateways(name, zone.get("gateways") or {})
        newer = {name: urls for name, (version, urls) in self._taken.items() if not self._is_listed(name, version)}
        is_as_listed = all(known.get(name) == urls for name, urls in newer.items())
        is_settled = is_as_listed and not self.restrictions.problem
        known |= newer
        retired.sort()
        with self._store.transaction() as txn:
            if (known, retired) != (txn.row(schema.ZONES), zone_end.retired_zones(txn)):
                txn.set_row(schema.ZONES, known)
                zone_end.set_retired_zones(txn, retired)
            txn.set_row(schema.ZONES_DIGEST, (digest if is_settled else None, _hash_of_rows(txn)))
        await self._store.durable()

    def _warn_of_other_gateways(self, zone: str, gateways: dict[str, Any]) -> None:
        """Log a warning if other gateway names are registered for this gateway's zone.

        The registry can't determine whether those gateways still run, or are earlier names of this gateway.
        """
        others = sorted({name for name, gateway in gateways.items() if not gateway.get("revoked")} - {self._gateway})
        if self._gateway in gateways and others != self._other_gateways:
            self._other_gateways = others
            if not others:
                return
            logger.warning(
                "zone %s has had other gateways: %s. If one of them still runs, don't balance clients across it and "
                "this gateway, since they share neither write queue nor image data; `zonegw group init` creates a "
                "group that shares both",
                zone,
                ", ".join(others) or "all are revoked now",
            )

    def apply_change(self, txn: Txn, zone: Any) -> None:
        """Store a zone's record from the changefeed. Call this in the transaction that advances the feed position."""
        with (
            skip_bad_record("a zone of the changefeed"),
            contextlib.suppress(DamagedRow),
        ):  # images don't need these rows
            name = msgspec.convert(zone["zone"], str)
            endpoints = _endpoints(zone)
            if self.restrictions.is_outdated(txn, zone):
                self.refresh_soon()
            if name not in known_zones(txn) and _may_have_unknown_list(txn, zone):
                return
            self._taken[name] = _version(zone), endpoints
            if self._is_listed(name, _version(zone)):
                return
            known = known_zones(txn)
            if known.get(name) != endpoints:
                txn.set_row(schema.ZONES, known | {name: endpoints})
            if "retired" in zone and name not in zone_end.retired_zones(txn):
                self.refresh_soon()
            self._warn_of_other_gateways(name, zone.get("gateways") or {})

    def _is_listed(self, name: str, version: int) -> bool:
        return 0 < version <= self._listed_versions.get(name, 0)

    def check_epoch(self, position: Position, _age_s: float) -> None:
        """Fetch the zone list at once if a heartbeat shows a restore, which may have lost restrictions."""
        if self._epoch not in (0, position[0]):
            self.refresh_soon()
        self._epoch = position[0]

    def refresh_soon(self) -> None:
        """Schedule a fetch of the full zone list, for cases in which the changefeed doesn't suffice."""
        self._periods_to_skip = 0
        self._refresh_requested.set()

    def worker(self, feed_is_current: Callable[[], bool]) -> Worker:
        """Return the worker that refreshes the zone list at start, after `refresh_soon`, and periodically."""
        return Worker(
            partial(self._refresh_if_due, feed_is_current),
            self._limits.zones_refresh_s,
            self._refresh_requested,
            retry_on=(RegistryAway, RegistryRefused, StorageFull),
            retry=Delays(self._limits.retry_delay_max_s, self._limits.retry_delay_max_s),
        )

    async def _refresh_if_due(self, feed_is_current: Callable[[], bool]) -> None:
        if self._periods_to_skip and feed_is_current() and not self.restrictions.problem:
            self._periods_to_skip -= 1
            return
        self._periods_to_skip = FEED_TRUSTED_PERIODS - 1  # before the request, since `refresh_soon` may come meanwhile
        try:
            await self.refresh()
        except Exception:
            self._periods_to_skip = 0
            raise


def _may_have_unknown_list(txn: Txn, zone: Mapping[str, Any]) -> bool:
    """Return whether a new zone may have a list of projects that is not stored yet.

    A known zone without a stored list may read all data. The record with the list follows the registration, and
    precedes that of the zone's first gateway.
    """
    if "restriction" in zone:
        return restrictions.get(txn, zone["zone"]) != restriction_in(zone)
    return not zone.get("gateways")


def _version(zone: Any) -> int:
    version = zone.get("version") if isinstance(zone, dict) else None
    return version if isinstance(version, int) else 0


def _endpoints(zone: Mapping[str, Any]) -> list[str]:
    endpoints = []
    for name, gateway in (zone.get("gateways") or {}).items():
        endpoint = gateway.get("endpoint")
        if endpoint and INTERZONE_URL.fullmatch(endpoint):
            endpoints.append(endpoint)
        elif endpoint:
            logger.warning("the endpoint %r of gateway %s is not used: it must be https://HOST:PORT", endpoint, name)
    return list(dict.fromkeys(endpoints))  # a gateway may have had other names
