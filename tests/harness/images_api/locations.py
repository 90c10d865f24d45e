"""The locations of an image's data: reads them, adds them as Nova does, and adopts existing files."""

from __future__ import annotations

from typing import Any

from tests.harness.gateway import FORMATS, Zone
from tests.harness.uploads import ALICE
from zonegw.identity.static_tokens import create_token


def location(zone: Zone, image: dict[str, Any]) -> dict[str, Any]:
    """Return the image's only location in the zone's catalogue."""
    (only_location,) = zone.known(image)["locations"]
    return dict(only_location)


def add(zone, image, url, user="nova"):
    """Add a location to the image as Nova does. Awaiting the result gives the status code."""
    return zone.status("POST", f"{image['self']}/locations", json={"url": url}, user=user)


def with_nova_of_alice(zone):
    """Give the user `nova` a service token in alice's project, and return the zone."""
    file = zone.gateway.config.auth.tokens_file
    zone.tokens["nova"] = create_token(file, user="compute", project="demo", roles=["member", "service"])
    return zone


async def adopted(zone, is_borrowed):
    """Create an image that adopts an existing file. Return the image, the file's path and the data key."""
    image = await zone.create(**FORMATS)
    (path := zone.gateway.blobs.own_stores.local.directory / image["id"]).write_bytes(b"data")
    await zone.gateway.data.image_data.adopt(ALICE, image["id"], "default", path.name, is_borrowed=is_borrowed)
    return image, path, zone.known(image)["locations"][0]["key"]
