"""Base images in a registry that has no gateways. They have a location in ams, but no data."""

from raftreg.client.client import new_key
from tests.harness.state_life import create, location, uuid_of

UUID = uuid_of("debian")


def base_image(name, **more):
    """Return the command that creates an active public image in ams."""
    key = new_key()
    fields = {"name": name, "visibility": "public", "status": "active", "size": 1, "home_zone": "ams"} | more
    return create(key, locations=[location(key, "ams")], **fields)


async def publish(client, name, **more):
    """Create a base image in the registry, and return it."""
    (result,) = await client.batch([base_image(name, **more) | {"key": new_key()}])
    return result["ok"]["image"]


def holding(*held, prefetches=True, replaced=(), **lacking):
    """Return a zone's report of the base images that it has and lacks."""
    return {"prefetches": prefetches, "held": [*held], "lacking": lacking, "replaced": [*replaced]}


def prefetched(key, zone="ams", uuid=UUID, **fields):
    """Return the command that records a zone's prefetched copy under `key`, or removes it if `key` is None."""
    copy = key and location(key, zone) | fields
    return {"op": "set_prefetched", "zone": zone, "actor": {"zone": zone}, "uuid": uuid, "location": copy}


def report(zone, held=(), **more):
    """Return the command with which a zone reports its holdings."""
    return {"op": "report_holdings", "zone": zone, "holdings": holding(*held, **more)}
