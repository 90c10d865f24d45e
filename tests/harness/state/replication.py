"""Commands of the replicated state for zones, replication rules and copies."""

from tests.harness.state_life import location, update

ZONES = ("ams", "ber", "fra", "lon")
BACKUPS = {"properties": {"image_type": "backup"}, "to_zones": ["ams"]}


def joining(zone):
    """Return the command that registers a zone's first gateway."""
    return {"op": "register_gateway", "zone": zone, "gateway": f"{zone}-1", "endpoint": f"https://{zone}"}


def rule(name="r", **fields):
    """Return the command that sets a replication rule, or deletes it if there are no `fields`."""
    return {"op": "set_rule", "name": name, "rule": fields or None}


def copy(number, zone, **more):
    """Return the command with which a zone adds its copy of an image."""
    return update(number, add_locations=[location(f"{number} {zone}", zone) | more], actor={"zone": zone})


def settle(life):
    """Apply the replication rules until no work is left."""
    while life.ok({"op": "apply_rules"})["more"]:
        pass


def retire(life, zone, new_home):
    """Retire a zone completely, and apply the replication rules."""
    while life.ok({"op": "retire_zone", "zone": zone, "new_home": new_home})["more"]:
        pass
    settle(life)


def lease(zone, live=True):
    """Return the command that begins or ends a zone's lease."""
    return {"op": "set_zone_lease", "zone": zone, "live": live}


def offer(image, zone="ams", *, record=(), **more):
    """Return the command with which a zone registers its copy of an image again.

    `record` overrides the image's fields.
    """
    fields = {
        "uuid": image["uuid"], "created_at": image["created_at"], "updated_at": 1, "owner": "p", "status": "active",
        "size": 1, "properties": {"image_type": "backup", "instance_uuid": "web"},
        "locations": [location(f"{image['uuid']} {zone}", zone)],
    } | dict(record)  # fmt: skip
    known = {"number": image["number"], "home": "fra", "replica": {"origin": "fra", "keep_s": 9}}
    return {"op": "offer_copy", "zone": zone, "actor": {"zone": zone}, "image": fields, **known, **more}
