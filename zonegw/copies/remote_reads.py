"""Decides whether another zone may read the data under a key, and finds their image for the log."""

import asyncio

from raftreg.model.restrictions import RestrictedZone
from zonegw.blobs.subsystem import Blobs
from zonegw.database import restrictions, schema
from zonegw.database.catalogue import key_of
from zonegw.database.subsystem import Database
from zonegw.errors import DataUnavailable, Forbidden, RegistryAway, RegistryRefused
from zonegw.sync.uplink import Uplink

# The wait for the registry. The calling zone waits longer for its response.
_LOOKUP_MAX_S = 5.0


class RemoteReads:
    """Authorizes other zones' reads of image data by their last known restrictions, at any gateway of a group."""

    def __init__(self, db: Database, blobs: Blobs, registry: Uplink) -> None:
        self._zone = db.config.zone
        self._store = db.store
        self._catalogue = db.catalogue
        self._reader = blobs.reader
        self._cached = blobs.machine.cached
        self._registry = registry

    async def authorize(self, zone: str, key: str) -> str | None:
        """Check that `zone` may read the data under `key`, and return their image's UUID if it is known.

        The image comes from this zone's own records, since a zone can name any key in its locations. Raises Forbidden,
        or DataUnavailable if only the unreachable registry could decide.
        """
        cached = self._cached.by_key(key)
        uuid = self._reader.owner_of(key) or (cached.uuid if cached else None)
        read = self._store.committed()
        restricted = restrictions.restricted_zone(read, zone)
        if restricted is None:
            return uuid
        image = self._catalogue.get_cached(read, uuid) if uuid else None
        if image is not None and restricted.may_read(image):
            return uuid
        if image is None and uuid and self._is_left_over_for(restricted, uuid):
            return uuid
        # The catalogue may lag behind a new share or rule, or lack the project. But a pending write may end a share.
        is_pending = uuid is not None and self._catalogue.has_pending(read, uuid)
        try:
            if not is_pending and (allowed := await self._find_allowed(restricted, key, uuid)):
                return allowed
        except (RegistryAway, RegistryRefused, TimeoutError):
            if image is None:
                raise DataUnavailable("only the registry knows whose data these are, and it is unreachable") from None
        raise Forbidden(restricted.refusal("read these data"))

    def _is_left_over_for(self, restricted: RestrictedZone, uuid: str) -> bool:
        """Return whether a restricted caller may read an image that stayed here when this zone lost its project.

        The last known owner decides: the registry now hides the image from this zone, which may have its only copy.
        """
        read = self._store.committed()
        own = restrictions.restricted_zone(read, self._zone)
        row = read.row(schema.UNSEEN, key_of(uuid))
        return own is not None and row is not None and row["image"]["owner"] in restricted.projects - own.projects

    async def _find_allowed(self, restricted: RestrictedZone, key: str, uuid: str | None) -> str | None:
        """Ask the registry whether a restricted zone may read the data under `key`. If so, return the image's UUID."""
        async with asyncio.timeout(_LOOKUP_MAX_S):
            if uuid is None:
                owner = (await self._registry.images_with_data([key])).get(key)
                if owner is None or restricted.name in (owner["zone"], owner["placed_by"]):
                    return None
                uuid = owner["uuid"]
            image = await self._registry.image(uuid)
        return uuid if image is not None and restricted.may_read(image) else None
