"""For tests: base images in a registry that has no gateways. They have a location in ams, but no data."""

from raftreg.client.client import new_key
from tests.harness.state_life import create, location


def base_image(name, **more):
    """The command that creates one."""
    key = new_key()
    fields = {"name": name, "visibility": "public", "status": "active", "size": 1, "home_zone": "ams"} | more
    return create(key, locations=[location(key, "ams")], **fields)


async def publish(client, name, **more):
    (result,) = await client.batch([base_image(name, **more) | {"key": new_key()}])
    return result["ok"]["image"]


def holding(*held, prefetches=True, replaced=(), **lacking):
    return {"prefetches": prefetches, "held": [*held], "lacking": lacking, "replaced": [*replaced]}
