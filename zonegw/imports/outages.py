"""Recognizes the outages that interrupt an import, and waits for their end, for up to `import_outage_max_s`."""

import asyncio
from contextlib import suppress

from raftreg.service.backoff import Backoff
from zonegw.blobs.remote.client import InterzoneClient
from zonegw.blobs.remote.responses import OUTAGES
from zonegw.config.imports import COPY_IMAGE
from zonegw.data.store_names import StoreNames
from zonegw.database.import_job import Job
from zonegw.errors import DataUnavailable, Degraded, GatewayError, NotFound, OutcomeUnknown
from zonegw.images.images import Images
from zonegw.records import Image

# The longest pause between attempts that fail although the other zone responds.
_PAUSE_MAX_S = 60.0


class GivenUp(DataUnavailable):
    """An import has waited as long as it may for an outage to end."""


class Outages:
    """Paces the attempts of one import, and ends them when none has come further than those before for too long."""

    def __init__(self, job: Job, images: Images, stores: StoreNames, client: InterzoneClient) -> None:
        self._uuid = job.uuid
        self._is_copy = job.method == COPY_IMAGE
        self._images = images
        self._stores = stores
        self._client = client
        self._limits = images.limits
        self._pauses = Backoff(self._limits.retry_delay_min_s, _PAUSE_MAX_S)
        self._furthest: int | None = None
        self._deadline = 0.0

    def other_zones(self, stores: list[str]) -> frozenset[str]:
        """Return the other zones that have these target stores, or from which a copy must get its data."""
        own_zone = self._images.zone
        zones = set()
        for store in stores:
            with suppress(DataUnavailable):  # the attempt reports a store that no longer exists
                zones.add(self._stores.target(store)[0])
        if stores and self._is_copy and (image := self._image()) is not None:
            sources = {str(location["zone"]) for location in image["locations"] if location["status"] == "active"}
            if own_zone not in sources:
                zones |= sources
        return frozenset(zones - {own_zone})

    def is_outage(self, error: GatewayError) -> bool:
        """Return whether the import may succeed once another zone or the registry can be reached again."""
        if isinstance(error, OutcomeUnknown):
            return self.is_unconfirmed()
        return isinstance(error, (*OUTAGES, Degraded))

    def is_unconfirmed(self) -> bool:
        """Return whether the image belongs to another zone, and has a location that the registry has yet to accept."""
        images = self._images
        image = self._image()
        registered = images.catalogue.registered(images.store.committed(), self._uuid)
        if image is None or registered is None or image["home_zone"] == images.zone:
            return False
        known = {location["key"] for location in registered["locations"]}
        return any(location["key"] not in known for location in image["locations"])

    async def wait(self, outage: GatewayError, stores: list[str], furthest: int) -> None:
        """Pause an interrupted import until the registry, or a zone that it needs, can be reached again.

        `outage` ended the last attempt, and `stores` still lack the data. `furthest` is a measure of all that the
        import has achieved, which repeated work doesn't raise. Raises GivenUp, and NotFound if the image is deleted.
        """
        limits = self._limits
        if furthest != self._furthest:
            self._furthest = furthest
            self._deadline = asyncio.get_running_loop().time() + limits.import_outage_max_s
            self._pauses.reset()
        polls = Backoff(limits.retry_delay_min_s, limits.retry_delay_max_s)
        try:
            async with asyncio.timeout_at(self._deadline):
                await asyncio.sleep(self._pauses.next_s())
                while await self._lasts(stores):  # noqa: ASYNC110 - only a request shows that a zone is back
                    await asyncio.sleep(polls.next_s())
        except TimeoutError:
            raise GivenUp(
                f"the import was given up after {limits.import_outage_max_s:g} s without progress "
                f"(limits.import_outage_max_s), and can be started again: {outage.message}",
                cause=outage.cause,
            ) from None

    async def _lasts(self, stores: list[str]) -> bool:
        if self._image() is None:
            raise NotFound("the image was deleted")
        if self.is_unconfirmed():
            return True
        zones = self.other_zones(stores)
        return bool(zones) and all(await asyncio.gather(*map(self._client.is_down, zones)))

    def _image(self) -> Image | None:
        return self._images.catalogue.get_cached(self._images.store.committed(), self._uuid)
