"""The deletion status of an image: which zones may still have its data."""

from __future__ import annotations

from typing import Any

import pytest

from raftreg import errors
from raftreg.client.client import Client
from tests.harness.registry import until as until_so


async def holders(client: Client, image: dict[str, Any]) -> list[str]:
    """Return the zones that may still have data of a deleted image, as operators see them."""
    with pytest.raises(errors.ImageDeleted) as deleted:
        await client.get_image(image["id"])
    zones: list[str] = deleted.value.details["holders"]
    return zones


async def confirmed(client: Client, image: dict[str, Any]) -> None:
    """Wait until all zones have confirmed that they removed a deleted image's data."""

    async def by_all() -> bool:
        return await holders(client, image) == []

    await until_so(by_all)
