"""Evaluates the replication rules: which zones must have a copy of an image, and which images lack a copy.

Each write of an image puts the result into its field `replication`. So gateways need no rules: a zone copies the images
that name it. The same write updates each rule's sums and its index of images without their copies, so no report reads
all images, and none depends on a zone that may be gone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import chain, islice

from raftreg.model import recovery_points
from raftreg.model.feature_levels import RETIRED_ORIGINS_LEVEL
from raftreg.state import zone_rights
from raftreg.state.context import Context
from raftreg.state.copies import periods, places
from raftreg.state.encoding.image_rows import unpack_image
from raftreg.state.encoding.tables import (
    HOLDINGS,
    NUMBER_MAX,
    REPLICATION,
    ZONES,
    View,
    hash16,
    image_key,
    pack,
    prefix_end,
    u64,
    unpack,
    zone_key,
)
from raftreg.state.queries import get_zone, is_retired, is_row_of_retired, retired_zones
from raftreg.state.schema import (
    Image,
    Replica,
    Replication,
    Rule,
    RuleReport,
    RulesReport,
    Undeleted,
    UpdateImage,
    Zone,
)

RULES = REPLICATION + b"r"
"""The key of the single row that holds all replication rules by name."""
PASS = REPLICATION + b"p"
"""The key of the row that holds the next image number while changed rules are being applied to existing images."""
_SUMS = REPLICATION + b"s"  # rule: images, their bytes, missing images, their bytes; as strings, which can't overflow
_OF_VOLUMES = REPLICATION + b"v"  # rule: the same sums of the images whose data are in volumes
_MISSING = REPLICATION + b"m"  # rule, 0, since when, number: nothing

# The most replicas of one image, for all rules together. It bounds what the rules add to the image's size.
_REPLICAS_MAX = 32
# The most zones that are read to choose the target zones of an image.
_RING_MAX = 256
_PAGE_BYTES_MAX = 1 << 20
_WITH_DATA = ("active", "deactivated")


def rules_of(view: View) -> dict[str, Rule]:
    """Return all replication rules by name. The result is cached, so don't modify it."""
    return _decoded(view.get(RULES))


@lru_cache(maxsize=1)
def _decoded(row: bytes | None) -> dict[str, Rule]:
    """Decode the row of replication rules, in the order of evaluation.

    Rules with fixed zones come first, so that rules with a number of `copies` can count the copies of the former.
    """
    return {} if row is None else dict(sorted(unpack(row).items(), key=lambda item: ("copies" in item[1], item[0])))


# -- what the rules want ------------------------------------------------------------------------------------------


def plan(ctx: Context, before: Image | None, image: Image, undeleted: Undeleted | None = None) -> None:
    """Apply the replication rules to an image that is about to replace `before`: set or remove its field
    `replication`.
    """
    old = None if before is None else before.get("replication")
    if old is None and undeleted is not None and image["home_zone"] is not None:
        at_home = {image["home_zone"]: Replica(keep_s=undeleted["keep_s"])}
        old = {"rules": {}, "zones": at_home, "origin": undeleted["origin"]}
    rules = rules_of(ctx.view) if image["status"] in _WITH_DATA else {}
    if not rules and old is None:
        return
    # A rule for the images from a zone still covers them when that zone is retired.
    origin = image["home_zone"] if before is None or old is None else old.get("origin", before["home_zone"])
    new: Replication = {"rules": {}, "zones": {}}
    if before is not None and "without_data" in before:  # its origin is the zone that brings its data
        origin = image["home_zone"]
    # The data may have been in a partitioned zone for a long time.
    is_new = "imported" not in image and (before is None or before["status"] not in _WITH_DATA)
    stores: dict[str, list[str | None]] = {}
    for name, rule in rules.items():
        if covers(rule, image, origin):
            zones, is_complete = _place_replicas(ctx, rule, image, new["zones"], origin)
            for zone in zones:
                stores.setdefault(zone, []).append(rule.get("store"))
            since: int | None = None
            if is_new and not undeleted:
                since = image["created_at"]
            elif old:
                since = old["rules"].get(name)
            new["rules"][name] = None if is_complete else since or ctx.time_us
    if _is_given_up(ctx, image):  # it keeps its target zones, in case a zone rescues its data from a cache
        new["rules"] = {}
    # A copy outlives its rule. It keeps its retention period, and still costs no quota.
    if old is not None:
        for zone, replica in old["zones"].items():
            if any(location["zone"] == zone for location in image["locations"]):
                periods.extend(ctx, new["zones"].setdefault(zone, {**replica}), replica)
    if origin != image["home_zone"]:
        new["origin"] = origin
    image.pop("replication", None)
    if new["rules"] or new["zones"]:
        image["replication"] = new
        _add_details(image, new, stores)


def _is_given_up(ctx: Context, image: Image) -> bool:
    """Return whether the image's data were lost with a retired zone, so that no rule can copy them."""
    if "lost_with" not in image or ctx.head.level < RETIRED_ORIGINS_LEVEL:
        return False
    return is_retired(ctx.view, image["lost_with"])


def _add_details(image: Image, planned: Replication, stores: dict[str, list[str | None]]) -> None:
    """Complete an image's replication plan with alternative data stores and the flag `of_volumes`.

    A server's backup is also listed in the zones that hold its replicas. `stores` has the data stores that the rules
    name for each zone.
    """
    for zone, replica in planned["zones"].items():
        others = [store for store in dict.fromkeys(stores.get(zone, ())) if store != replica.get("store")]
        if others:
            replica["or_stores"] = others
    if recovery_points.is_of_volumes(image):
        planned["of_volumes"] = True
    # Users must find their backups when the zone that lists them is lost, and perhaps the registry too.
    if "listed_in" in image and recovery_points.server_of(image):
        replica_zones = (zone for zone in recovery_points.holders(image) if zone in planned["zones"])
        image["listed_in"] = list(dict.fromkeys((*image["listed_in"], *replica_zones)))


def covers(rule: Rule, image: Image, origin: str | None) -> bool:
    sources = rule.get("from_zones")
    return (
        (sources is None or origin in sources or image["home_zone"] in sources)
        and ("projects" not in rule or image["owner"] in rule["projects"])
        and all(tag in image["tags"] for tag in rule.get("tags", ()))
        and rule.get("properties", {}).items() <= image["properties"].items()
        and rule.get("to_zones") != [origin]  # or its only copy would count as replicated
    )


def _place_replicas(
    ctx: Context, rule: Rule, image: Image, replicas: dict[str, Replica], origin: str | None
) -> tuple[list[str], bool]:
    """Choose the zones in which a rule wants the image, and add those that need a replica to `replicas`.

    Return the zones, and whether the rule is satisfied. An image whose home has moved to the zone of its copy needs a
    second copy: at its `origin`, if that zone still exists.
    """
    view = ctx.view
    home = image["home_zone"]
    counted = places.independent_copies(view, image, home)
    holders: dict[str, bool] = {}  # by zone: whether its copy is readable, and in independent storage
    for copy in image["locations"]:
        if copy["zone"] is not None and copy["status"] != "deleted" and not is_retired(view, copy["zone"]):
            holders[copy["zone"]] = holders.get(copy["zone"]) or (copy["status"] == "active" and copy in counted)
    wanted = rule.get("copies") or len(rule["to_zones"])
    has_moved = origin not in (None, home)
    former_home = []
    if origin and has_moved:
        row = get_zone(view, origin)
        if row and "retired" not in row:
            former_home = [origin]
    candidates = _candidates(view, rule, image, holders, [*former_home, *replicas])
    zones = list(islice(_unique(candidates), wanted))
    for zone in former_home:
        if zone not in replicas:
            replicas[zone] = {}
            periods.assign(ctx, replicas[zone], rule if periods.has_default(ctx) else Replica())
    for zone in zones:
        is_original = zone == image["home_zone"] and zone in holders
        if not is_original and (zone in replicas or len(replicas) < _REPLICAS_MAX):
            set_period = periods.extend if zone in replicas else periods.assign
            replica = replicas.setdefault(zone, {})
            if "store" in rule:
                replica.setdefault("store", rule["store"])
            set_period(ctx, replica, rule)
    is_alone = has_moved and zones == [home] and not former_home and ctx.head.level < RETIRED_ORIGINS_LEVEL
    is_satisfied = len(zones) == wanted and all(map(holders.get, (*zones, *former_home))) and not is_alone
    return zones, is_satisfied


def _candidates(view: View, rule: Rule, image: Image, holders: dict[str, bool], planned: list[str]) -> Iterator[str]:
    """Yield the zones that can hold the image for this rule, in order of preference and possibly repeated.

    Zones that already have a copy, or are to get one, come first if the rule allows a choice. The order of the others
    is the same for all backups of a server, so that these share their chunks. That is also why an unreachable zone is
    not replaced.
    """
    home = image["home_zone"]
    named = []
    for zone in rule.get("to_zones", ()):
        successor = successor_zone(view, zone)
        if successor == zone or successor != home:
            named += [successor]
    if "copies" not in rule:
        yield from named
        return
    present = [*sorted(holders, key=lambda zone: (not holders[zone], zone != home)), *planned]
    if "to_zones" in rule:
        yield from (zone for zone in present if zone == home or zone in named)
        yield from sorted(named, key=lambda zone: hash16(pack([home, image["owner"], zone])))
    else:
        yield from (zone for zone in present if zone == home or zone in planned or _serves_owner(view, zone, image))
        yield from (zone for zone in _ring(view, home or "") if _serves_owner(view, zone, image))


def _serves_owner(view: View, zone: str, image: Image) -> bool:
    """Return whether a rule that names no zones may choose `zone`. A restricted zone gets only its projects' images."""
    restricted = zone_rights.restricted_zone(view, zone)
    return restricted is None or image["owner"] in restricted.projects


def _unique(zones: Iterable[str]) -> Iterator[str]:
    seen = set()
    for zone in zones:
        if zone not in seen:
            seen.add(zone)
            yield zone


def successor_zone(view: View, name: str) -> str:
    """Return `name`, or if that zone is retired, the unretired zone that has taken over its images.

    A new home was not retired when it was chosen, so the chain of new homes has no cycle.
    """
    while (zone := get_zone(view, name)) is not None and "retired" in zone:
        name = zone["retired"]["new_home"]
    return name


def _ring(view: View, after: str) -> Iterator[str]:
    """Yield the zones that serve data to other zones, by name, starting after the zone `after` and wrapping around. At
    most `_RING_MAX` zones are considered. Retired zones don't count as such.
    """
    start = zone_key(after) + b"\x00"
    rows = (row for _, row in chain(view.scan(start, prefix_end(ZONES)), view.scan(ZONES, start)))
    if retired_zones(view):
        rows = (row for row in rows if not is_row_of_retired(row))
    for row in islice(rows, _RING_MAX):
        zone: Zone = unpack(row)
        if any(gateway["endpoint"] for gateway in zone["gateways"].values()):
            yield zone["zone"]


def begin_pass(ctx: Context) -> None:
    """Have the leader apply the rules to all images (`raftreg.state.copies.rules`)."""
    ctx.put(PASS, pack(1))


def zone_changed(ctx: Context, zone: Zone) -> None:
    """After a change of `zone`, have the replication rules applied to all images again if it is retired, or if a rule
    may so far have had too few zones for its number of `copies`.
    """
    rules = rules_of(ctx.view).values()
    copies_max = max((rule["copies"] for rule in rules if "to_zones" not in rule), default=0)
    if not rules:
        return
    unrestricted = (name for name in _ring(ctx.view, "") if not zone_rights.restricted_zone(ctx.view, name))
    serving = list(islice(unrestricted, copies_max + 1))
    is_candidate = bool(serving) or (copies_max > 0 and "restriction" in zone)
    if "retired" in zone or (is_candidate and len(serving) <= copies_max):
        begin_pass(ctx)


def adds_replica(command: UpdateImage, image: Image) -> bool:
    """Return whether an update only registers the replica that a rule assigns to the sender's zone.

    The update may also remove that zone's earlier copies, such as a lost one.
    """
    zone = (command.get("actor") or {}).get("zone")
    own_keys = {location["key"] for location in image["locations"] if location["zone"] == zone}
    return (
        "replication" in image
        and zone in image["replication"]["zones"]
        and {location["zone"] for location in command.get("add_locations", ())} == {zone}
        and own_keys.issuperset(command.get("remove_locations", ()))
        and not any(command.get(name) for name in ("set", "unset", "set_members", "remove_members"))
    )


# -- sums and index -----------------------------------------------------------------------------------------------


def update_sums(ctx: Context, before: Image | None, after: Image | None) -> None:
    """Update each rule's totals and its index of under-replicated images, when `after` has replaced `before`."""
    old = _contributions(before)
    new = _contributions(after)
    if old == new:
        return
    for sign, shares in ((-1, old), (1, new)):
        for key, share in shares.items():
            if key.startswith(_MISSING):
                row = []
                stays = sign > 0
            else:
                row = [had + sign * more for had, more in zip(_sums(ctx.view, key), share, strict=True)]
                stays = row[0] > 0
            if stays:
                ctx.put(key, _packed(row))
            else:
                ctx.delete(key)


def _contributions(image: Image | None) -> dict[bytes, list[int]]:
    """Return the image's contribution to the rules' totals and to the index of under-replicated images, by row key."""
    if image is None or "replication" not in image:
        return {}
    shares = {}
    size = image["size"] or 0
    for name, since in image["replication"]["rules"].items():
        shares[_SUMS + name.encode()] = [1, size, 0, 0] if since is None else [1, size, 1, size]
        if "of_volumes" in image["replication"]:
            shares[_OF_VOLUMES + name.encode()] = [1, 0, 0, 0]
        if since is not None:
            shares[_missing_prefix(name) + u64(since) + u64(image["number"])] = []
    return shares


def _missing_prefix(name: str) -> bytes:
    return _MISSING + name.encode() + b"\x00"


def _packed(sums: list[int]) -> bytes:
    return pack(list(map(str, sums)))


def _sums(view: View, key: bytes) -> list[int]:
    row = view.get(key)
    return [0, 0, 0, 0] if row is None else list(map(int, unpack(row)))


def check_rows(view: View, images: list[Image]) -> None:
    """Assert that the rules' totals and the index of under-replicated images match `images`."""
    wanted: dict[bytes, list[int]] = {}
    for image in images:
        for key, share in _contributions(image).items():
            wanted[key] = [a + b for a, b in zip(wanted[key], share, strict=True)] if key in wanted else share
    rows = view.scan(REPLICATION, prefix_end(REPLICATION))
    stored = {key: row for key, row in rows if not key.startswith((RULES, PASS, HOLDINGS))}
    assert stored == {key: _packed(sums) for key, sums in wanted.items()}, "the rules' sums do not match the images"


# -- queries ------------------------------------------------------------------------------------------------------


def report(view: View, now_us: int) -> RulesReport:
    """Return all replication rules with their totals of covered and under-replicated images. It reads no images."""
    rules: dict[str, RuleReport] = {}
    for name, rule in sorted(rules_of(view).items()):
        images, size, missing, missing_size = (min(n, NUMBER_MAX) for n in _sums(view, _SUMS + name.encode()))
        oldest = next(_missing_positions(view, name, b""), None)
        rules[name] = {
            "rule": rule,
            "images": images,
            "bytes": size,
            "missing": missing,
            "missing_bytes": missing_size,
            "oldest_missing_s": None if oldest is None else max(0, now_us - int.from_bytes(oldest[:8], "big")) / 1e6,
            "without_data": _sums(view, _OF_VOLUMES + name.encode())[0],
        }
    return {"rules": rules, "applying": view.get(PASS) is not None}


def missing_images(view: View, name: str, after: bytes, rows_max: int) -> tuple[list[Image], bytes | None]:
    """Return a page of the images that lack a copy for rule `name`, and the next `after`, or None at the end.

    The images that have waited longest come first.
    """
    images: list[Image] = []
    size = 0
    last = after
    for place in _missing_positions(view, name, after):
        if len(images) == rows_max or size >= _PAGE_BYTES_MAX:
            return images, last
        row = view.get(image_key(int.from_bytes(place[8:], "big"))) or b""
        images.append(unpack_image(row))
        size += len(row)
        last = place
    return images, None


def _missing_positions(view: View, name: str, after: bytes) -> Iterator[bytes]:
    prefix = _missing_prefix(name)
    return (key[len(prefix) :] for key, _ in view.scan(prefix + after + b"\x00", prefix_end(prefix)))
