"""Finds the object that a location of Glance's names in this zone's stores, so that it can be borrowed; or in those
of other zones, so that it is left to them."""

import re
from dataclasses import dataclass

from zonegw.blobs.stores import OwnStores
from zonegw.errors import NotFound
from zonegw.stores.interface import NAME_PATTERN, DataStore, GlanceLayout


@dataclass(frozen=True, slots=True)
class InPlace:
    """An object that the gateway can read; `name` is for `keys.adopted`. All URLs of one object give the same."""

    store: str
    name: str
    size: int


@dataclass(frozen=True, slots=True)
class MustCopy:
    """The data must be downloaded from Glance. The reason has no secret."""

    reason: str


def without_secrets(url: str) -> str:
    """The URL without user, password and query. Glance does not quote S3's secret keys, so they may have slashes."""
    if (found := re.fullmatch(r"([A-Za-z][A-Za-z0-9+.-]*)://(.*)", url, re.DOTALL)) is None:
        return "invalid://"
    scheme, rest = found.groups()
    if scheme in ("file", "filesystem") and rest.startswith("/"):
        return url
    credentials, _, rest = rest.rpartition("@")
    if re.search("[?#]", credentials):  # there is no telling whether the rest is part of a query
        return f"{scheme}://"
    return f"{scheme}://{re.split('[?#]', rest)[0]}"


async def readable_size(store: DataStore, name: str) -> int | None:
    """None without such an object: Glance may delete it at any moment. Raises DataUnavailable."""
    if (size := await store.size(name)) is not None:
        try:
            async for _ in store.read(name, 0, min(1, size)):  # a file shows its size also to those who can't read
                pass
        except NotFound:
            return None
    return size


async def locate(own: OwnStores, url: str, store_hint: str | None = None) -> InPlace | MustCopy:
    """Ask the stores that the URL fits, first the one named `store_hint`. Nothing but a configured store is contacted.
    Raises DataUnavailable if such a store does not answer, or does not let the gateway read the object."""
    url = without_secrets(url)
    kind = url.partition(":")[0]
    # The path of another kind of URL may be its secret.
    shown = url if re.match(r"(file|filesystem|rbd|swift|s3)\b", kind) else f"{kind}://..."
    reason = f"no store of zone {own.zone} holds {shown!r:.200}"
    for store in map(own.get, sorted(own.offered, key=lambda name: name != store_hint)):
        for name in await store.glance_names(url) if isinstance(store, GlanceLayout) else ():
            if not re.fullmatch(NAME_PATTERN, name):
                reason = f"the name of {shown!r:.200} is too long"
            elif not own.is_shared(store.name):
                reason = f"store {store.name} lacks shared = true, so not all gateways of the group have its files"
            elif (size := await readable_size(store, name)) is None:
                reason = f"store {store.name} has nothing at {shown!r:.200}"
            else:
                return InPlace(store.name, name, size)
    return MustCopy(reason)


async def zone_with(own: OwnStores, uuid: str, size: int | None, urls: list[str]) -> str | None:
    """The other zone in whose stores, as far as they are configured here, an image of Glance's has its data: at one of
    the `urls`, or without those under its UUID. Raises DataUnavailable if such a store does not answer."""
    for zone, stores in own.shared.items():
        for store in stores:
            names = [] if urls else [uuid]
            for url in urls:
                names += await store.glance_names(without_secrets(url)) if isinstance(store, GlanceLayout) else ()
            for name in names:
                if (
                    re.fullmatch(NAME_PATTERN, name)
                    and (found := await store.size(name)) is not None
                    and size in (None, 0, found)
                ):
                    return zone
    return None
