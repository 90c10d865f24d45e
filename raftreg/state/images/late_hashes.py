"""Adds hashes to an image whose data were registered without being read. The zone that has the data computes them.

Such an update only fills gaps. It conflicts with no other write, and restores no location that was removed.
"""

from __future__ import annotations

from raftreg.state.context import Refused
from raftreg.state.images import locations
from raftreg.state.schema import Image, Location, UpdateImage

_ATTRIBUTES = ("checksum", "os_hash_algo", "os_hash_value")
_OTHER_CHANGES = ("unset", "remove_locations", "set_members", "remove_members")


def with_late_hashes(before: Image, command: UpdateImage) -> tuple[Image, list[str]]:
    """Return a copy of the image completed with the command's hashes, and the names of the changed attributes.

    Raises Refused, for example if the hashes contradict those that the image has.
    """
    key, md5, sha512 = _key_and_hashes(command)
    old = next((location for location in before["locations"] if location["key"] == key), None)
    if old is None or before["status"] not in ("active", "deactivated"):
        raise Refused("invalid", f"the image has no data under key {key}")
    locations.check_permission((command.get("actor") or {}).get("zone"), old, "changed")
    known = locations.sha512_of(before)
    if known:
        is_same = known == sha512
    elif before["os_hash_value"]:  # of another algorithm, so it can't be compared
        is_same = True
    else:
        is_same = not before["checksum"] or before["checksum"] == md5
    if not is_same:
        raise Refused("data_already_there", f"the data under key {key} have other hashes than the image", key=key)
    new: Location = {**old, "md5": old["md5"] or md5, "sha512": sha512}
    image: Image = {
        **before,
        "checksum": before["checksum"] or md5,
        "attribute_versions": dict(before["attribute_versions"]),
        "locations": [new if location is old else location for location in before["locations"]],
    }
    if not image["os_hash_value"]:
        image["os_hash_algo"] = "sha512"
        image["os_hash_value"] = sha512
    return image, [name for name in (*_ATTRIBUTES, "locations") if image.get(name) != before.get(name)]


def _key_and_hashes(command: UpdateImage) -> tuple[str, str, str]:
    """Return the key, md5 and sha512 of the command's single location. Refuse a command with any other change.

    The command's `set` may repeat the hashes, so that a gateway can show them while it is pending. Apply ignores them.
    """
    given = command.get("add_locations") or ()
    has_more = any(command.get(name) for name in _OTHER_CHANGES) or (command.get("set") or {}).keys() - _ATTRIBUTES
    if len(given) == 1 and not has_more:
        md5 = given[0].get("md5")
        sha512 = given[0].get("sha512")
        if md5 and sha512:
            return given[0]["key"], md5, sha512
    raise Refused("invalid", "an update with late_hashes has one location with md5 and sha512, and no other change")
