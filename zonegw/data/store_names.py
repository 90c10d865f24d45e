"""Names of data stores in the API: ZONE is the store `default` of that zone, ZONE.NAME another one of its stores."""

import asyncio
import time
from bisect import bisect_left
from collections.abc import Callable, Mapping
from typing import Any

from raftreg.model.restrictions import RestrictedZone
from zonegw.blobs.remote.client import InterzoneClient
from zonegw.blobs.stores import OwnStores
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, DataUnavailable, Forbidden
from zonegw.records import Image, Location
from zonegw.stores.interface import DEFAULT_STORE, DataStore, Target

_ZONE_CHARS_BOUND = 1024  # no zone's name is that long
# The names of this many zones take about 3 KB. Proxies and clients refuse responses whose headers exceed 4 to 16 KiB.
HEADER_ZONES_MAX = 250


class StoreNames:
    """Lists, validates and resolves the names under which the API shows the data stores of all zones.

    `zones()` returns the sorted names of the zones whose gateways serve image data, and `restricted(zone)` a zone's
    rights if it is restricted.
    """

    def __init__(
        self,
        own: OwnStores,
        zones: Callable[[], list[str]],
        others: InterzoneClient,
        limits: Limits,
        restricted: Callable[[str], RestrictedZone | None] = lambda zone: None,
    ) -> None:
        self._restricted = restricted
        self._own = own
        self._zones = zones
        self._others = others
        self._limits = limits
        self._probed: dict[str, tuple[float, bool]] = {}
        self._own_names = {named(own.zone, store): store for store in own.offered}
        self.default = named(own.zone, own.default)
        self.staging: Target = own.zone, own.local.name

    def names(self) -> list[str]:
        """Return the API names of all stores: the default store, this zone's other stores, then other zones'.

        Each other zone that serves image data is listed under its own name, even if its stores are not known.
        """
        return self._here() + [name for zone in self._other_zones() for name in self._names_of(zone)]

    def header(self) -> str:
        """Return the comma-separated store names for the response header of an image create.

        With more than `HEADER_ZONES_MAX` zones, only this zone's stores are listed.
        """
        return ",".join(self.names() if len(self._zones()) <= HEADER_ZONES_MAX else self._here())

    def _here(self) -> list[str]:
        return sorted(self._own_names, key=lambda name: name != self.default)

    def _other_zones(self) -> list[str]:
        return [zone for zone in self._zones() if zone != self._own.zone]

    def _names_of(self, zone: str) -> list[str]:
        names = [named(zone, store) for store in self._others.store_names.get(zone, ())]
        return [zone, *(name for name in names if name != zone)]

    def choose(self, name: str | None) -> str:
        """Return the API name of the store that a client chose, or of the default store.

        Raises BadRequest if the name matches neither a store of this zone nor another zone. Whether another zone has
        the named store is not checked.
        """
        if name:
            name = self.without_alias(name)
        if not name or name in self._own_names:
            return name or self.default
        if name == self._own.zone:
            return self.default
        if self._remote_target(name) is None:
            raise BadRequest(f"there is no store {name!r:.80}; there are: {', '.join(self.names())}")
        return name

    def writable_names(self, image: Image) -> list[str]:
        """Return the API names of the stores for which no zone's restriction forbids a copy of the image."""
        return [name for name in self.names() if not self._refusal(name, image)]

    def choose_writable(self, name: str | None, image: Image) -> str:
        """Return the store for an image's data as `choose` does. Raises Forbidden if a zone's restriction forbids
        it.
        """
        chosen = self.choose(name)
        if refusal := self._refusal(chosen, image):
            raise Forbidden(refusal)
        return chosen

    def _refusal(self, name: str, image: Image) -> str | None:
        if self.is_own(name):
            return None
        if own := self._restricted(self._own.zone):
            return own.refusal(f"write into the store {name} of another zone")
        target = self._restricted(self.target(name)[0])
        if target and not target.may_read({"members": {}, **image}):  # an image that is yet to be created has none
            return target.refusal("store this project's images")
        return None

    def default_for(self, properties: Mapping[str, str]) -> str:
        """Return the API name of the store that takes an image with these properties if the client chose no store."""
        return named(self._own.zone, self._own.default_for(properties))

    def without_alias(self, name: str) -> str:
        """Translate a store's alias, such as its former name in Glance, to its API name.

        Other names are returned unchanged.
        """
        store = None if name in self._own_names else self._own.aliases.get(name)
        return name if store is None else named(self._own.zone, store)

    def with_aliases(self, names: str) -> str:
        """Append the aliases of Ceph stores to a comma-separated list of store names.

        Nova waits for its copy by searching such lists for the name that it knows. It searches for a substring, so an
        alias that is part of the store's name is not added.
        """
        listed = names.split(",")
        for alias in self._own.aliases:
            name = self.without_alias(alias)
            if name in listed and alias not in name and self.kind(name) == "rbd":
                names += f",{alias}"
        return names

    def target(self, name: str) -> Target:
        """Resolve an API store name that `choose` returned to (zone, store).

        Raises DataUnavailable if it no longer exists.
        """
        if name in self._own_names:
            return self._own.zone, self._own_names[name]
        other = self._remote_target(name)
        if other is None:
            raise DataUnavailable(f"store {name} no longer exists")
        return other

    def _remote_target(self, name: str) -> Target | None:
        """Resolve the API name of another zone's store to (zone, store), or return None if no other zone matches.

        Zone names may contain dots, so the longest match wins.
        """
        zones = self._zones()
        zone = name[:_ZONE_CHARS_BOUND]
        while zone:
            place = bisect_left(zones, zone)
            if zone != self._own.zone and zones[place : place + 1] == [zone]:
                return zone, None if name == zone else name.removeprefix(f"{zone}.")
            zone = zone.rpartition(".")[0]
        return None

    def is_own(self, name: str) -> bool:
        return name in self._own_names

    def _store(self, name: str) -> DataStore | None:
        return self._own.get(self._own_names[name]) if name in self._own_names else None

    def kind(self, name: str) -> str:
        """Return the store's type as administrators see it, such as `rbd`, or `zone` for a store of another zone."""
        store = self._store(name)
        return "zone" if store is None else store.kind

    async def properties(self, name: str) -> dict[str, Any]:
        """Return a store's details for administrators.

        The result is empty if the store is unreachable or belongs to another zone.
        """
        store = self._store(name)
        if store is None or not await self._reaches(name):
            return {}
        return await store.properties()

    async def reachable(self) -> dict[str, bool]:
        """Return whether each store is reachable, by name. Results are cached for `store_probe_keep_s`."""
        names = self.names()
        results = await asyncio.gather(*(self._reaches(name) for name in names))
        return dict(zip(names, results, strict=True))

    async def check_reachable(self, names: list[str]) -> bool:
        """Check that at least one of the stores is in this zone or in a reachable zone. Raises DataUnavailable.

        Returns whether the check needed a request to other zones.
        """
        if not names or any(self.is_own(name) for name in names):
            return False
        zones = sorted({self.target(name)[0] for name in names})
        if not any(await asyncio.gather(*(self._others.reaches(zone) for zone in zones))):
            raise DataUnavailable(f"zone {' and zone '.join(zones)} can't be reached now")
        return True

    async def _reaches(self, name: str) -> bool:
        """Return whether a store is reachable, and cache the result.

        A store of this zone is probed directly. All stores of another zone share one probe of its gateways.
        """
        store = self._store(name)
        probe_key = name if store is not None else self.target(name)[0]
        probed_at, is_reachable = self._probed.get(probe_key, (0.0, False))
        if probe_key not in self._probed or time.monotonic() - probed_at > self._limits.store_probe_keep_s:
            is_reachable = await (store.reachable() if store is not None else self._others.reaches(probe_key))
            self._probed[probe_key] = (time.monotonic(), is_reachable)
        return is_reachable


def named(zone: str, store: str) -> str:
    return zone if store == DEFAULT_STORE else f"{zone}.{store}"


def store_name(location: Location) -> str:
    """Return the API name of the store that holds the location's data."""
    return named(str(location["zone"]), location["store"])
