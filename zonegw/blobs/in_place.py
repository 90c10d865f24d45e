"""Finds the object behind a Glance location URL in the configured data stores.

An object in this zone's stores can be used in place, without a copy. An object in another zone's store is left to that
zone.
"""

import re
from dataclasses import dataclass

from zonegw.blobs.stores import OwnStores
from zonegw.errors import NotFound
from zonegw.stores.interface import NAME_PATTERN, DataStore, GlanceLayout


@dataclass(frozen=True, slots=True)
class InPlace:
    """A Glance object that the gateway can read in place, in one of its data stores.

    `name` is the argument for `keys.adopted`. All URLs of one object give the same name.
    """

    store: str
    name: str
    size: int


@dataclass(frozen=True, slots=True)
class MustCopy:
    """The result that an image's data can't be used in place, and must be downloaded from Glance.

    `reason` contains no credentials.
    """

    reason: str


def without_secrets(url: str) -> str:
    """Return the URL without user, password and query. Glance doesn't quote S3 secrets, which may contain slashes."""
    if (match := re.fullmatch(r"([A-Za-z][A-Za-z0-9+.-]*)://(.*)", url, re.DOTALL)) is None:
        return "invalid://"
    scheme, rest = match.groups()
    if scheme in ("file", "filesystem") and rest.startswith("/"):
        return url
    credentials, _, rest = rest.rpartition("@")
    if re.search("[?#]", credentials):  # the rest might be part of a query
        return f"{scheme}://"
    return f"{scheme}://{re.split('[?#]', rest)[0]}"


async def readable_size(store: DataStore, name: str) -> int | None:
    """Return the object's size, after checking that it can be read. Raises DataUnavailable.

    Returns None if the object doesn't exist: Glance may delete it at any moment.
    """
    if (size := await store.size(name)) is not None:
        try:
            async for _ in store.read(name, 0, min(1, size)):  # `stat` succeeds even without read permission
                pass
        except NotFound:
            return None
    return size


async def locate(own: OwnStores, url: str, store_hint: str | None = None) -> InPlace | MustCopy:
    """Find the object at a Glance location URL in this zone's stores, trying the store `store_hint` first.

    Only configured stores are contacted. Raises DataUnavailable if a matching store doesn't respond, or denies access
    to the object.
    """
    url = without_secrets(url)
    kind = url.partition(":")[0]
    # The path of another kind of URL may be its secret.
    shown = url if re.match(r"(file|filesystem|rbd|swift|s3)\b", kind) else f"{kind}://..."
    reason = f"no store of zone {own.zone} holds {shown!r:.200}"
    for store in map(own.get, sorted(own.offered, key=lambda name: name != store_hint)):
        if not isinstance(store, GlanceLayout):
            continue
        for name in await store.glance_names(url):
            if not re.fullmatch(NAME_PATTERN, name):
                reason = f"the name of {shown!r:.200} is too long"
            elif not own.is_shared(store.name):
                reason = f"store {store.name} lacks shared = true, so not all gateways of the group have its files"
            elif (size := await readable_size(store, name)) is None:
                reason = f"store {store.name} has no object at {shown!r:.200}"
            else:
                return InPlace(store.name, name, size)
    return MustCopy(reason)


async def zone_with(own: OwnStores, uuid: str, size: int | None, urls: list[str]) -> str | None:
    """Return the other zone whose stores hold the data of a Glance image, or None.

    Searches the other zones' stores that are configured here, for the `urls` or, without any, for the UUID. Raises
    DataUnavailable if such a store doesn't respond.
    """
    for zone, stores in own.shared.items():
        for store in stores:
            names = [] if urls else [uuid]
            if isinstance(store, GlanceLayout):
                for url in urls:
                    names += await store.glance_names(without_secrets(url))
            for name in names:
                if not re.fullmatch(NAME_PATTERN, name):
                    continue
                stored_size = await store.size(name)
                if stored_size is not None and size in (None, 0, stored_size):
                    return zone
    return None
