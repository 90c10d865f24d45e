"""Writes states below feature level 8, each with unapplied log entries and with what 0.6.0 makes of those entries.

It runs with the product and the tests of 0.6.0 on PYTHONPATH, which applies each level as its own release did.
"""

import lzma
import sys
import tempfile
from pathlib import Path
from random import Random

import msgpack

from chaos.fuzz.apply import GATEWAYS, ZONES, Fuzzer, outcome
from raftreg import errors
from raftreg.model import holds
from raftreg.peer.levels import admit
from raftreg.protocol.wire import pack
from raftreg.state import commands, first_release, queries
from raftreg.state.encoding.tables import read_head
from raftreg.state.validators.values import Invalid
from tests.harness.state.replication import joining, lease, rule
from tests.harness.state_life import Life, a_state, create, delete, location, update

SEEDS = 3
APPLIED = 100
UNAPPLIED = 250


def changed_rule(life, fuzzer):
    """Return a command whose outcome differs between feature levels."""
    random = fuzzer.random
    images = queries.state_chunk(life.view, 0, 1000)[0]
    zone = random.choice(ZONES)
    alias = f"image {life.index}"
    actor = random.choice(({}, {"zone": random.choice(ZONES)}))
    if not images or fuzzer.maybe(0.2):
        properties = random.choice(({}, {"image_type": "backup", "instance_uuid": "web"}, {holds.QUOTA_EXEMPT: "1"}))
        copies = [location(alias, zone), location(f"{alias} copy", "ams")]
        owner = random.choice(("p1", "limited"))
        fields = {"status": "active", "size": 1, "owner": owner, "home_zone": zone, "properties": properties}
        return create(alias, locations=copies, actor=actor, **fields)
    image = random.choice(images[-5:])
    number = image["number"]
    keys = [copy["key"] for copy in image["locations"]][:2]
    taken = [copy["key"] for other in images for copy in other["locations"]] or ["key"]
    gateway = random.choice(list(GATEWAYS))
    opening = fuzzer.opening(gateway, fuzzer.sessions[gateway])
    return random.choice(
        (
            update(number, remove_locations=keys[1:], actor=actor),
            update(number, remove_locations=keys[1:], add_locations=[location(alias, zone) | {"status": "pending"}]),
            update(number, remove_locations=keys, add_locations=[location(alias, zone) | {"status": "pending"}]),
            update(number, add_locations=[location(random.choice(taken), zone)], actor=actor),
            update(number, add_locations=[location(alias, zone) | {"size": 2}]),
            update(number, set={"disk_format": random.choice(("raw", "iso"))}),
            update(number, set={f"properties.{holds.PREFIX}drill": "now"}, actor=actor),
            update(number, set={f"properties.{alias} {n}": "" for n in range(70)}),
            delete(number),
            lease(zone, live=fuzzer.maybe(0.5)),
            opening | {"highest_sequence": 0} if fuzzer.maybe(0.3) else delete(number),
        )
    )


def is_proposed(life, command):
    try:
        admit(life.view, [commands.validate(command)])
    except (Invalid, errors.LevelNotInForce):
        return False
    return True


def old_log(view, random, level, is_first_release):
    first_release.record_rules(view)
    life = Life(view, validate=False)
    fuzzer = Fuzzer(random)
    raises = [{"op": "raise_level", "level": to} for to in range(2, level + 1)]
    quota = {"op": "set_quota", "project": "limited", "images_max": 3}
    first = [*raises, *map(joining, ZONES), quota, rule(to_zones=["ams"], keep_s=60)]
    fuzzer.first = [*(command for command in fuzzer.first if command["op"] != "raise_level"), *reversed(first)]
    made = {"log": [], "outcomes": []}
    while len(made["log"]) < UNAPPLIED:
        life.now_us += random.choice((1_000_000,) * 20 + (-20_000_000, 3_600_000_000))
        command = fuzzer.step() if fuzzer.first or fuzzer.maybe(0.6) else changed_rule(life, fuzzer)
        if len(made["log"]) > UNAPPLIED // 2 and queries.level(view) < 7 and fuzzer.maybe(0.005):
            command = {"op": "raise_level", "level": queries.level(view) + 1}
        if not is_proposed(life, command):
            continue
        command["actor"] = {**(command.get("actor") or {}), "certificate": "client a"}
        if is_first_release:
            command = first_release.without_later_fields(command)
        if life.index == APPLIED:
            made["rows"] = list(view.scan(b"\x00", b"\xff"))
        (result,) = life.do(command)
        head = read_head(view)
        fuzzer.learn(command, result, head.time_us)
        if "rows" in made:
            made["log"].append(pack([1, life.now_us, [command]]))
            made["outcomes"].append([outcome(result), head.next_id])
    return made | {"level": level, "images": queries.state_chunk(view, 0, 1000)[0]}


if __name__ == "__main__":
    logs = []
    for level, is_first_release in [(1, True), *((level, False) for level in range(1, 8))]:
        for _ in range(SEEDS):
            with tempfile.TemporaryDirectory() as directory, a_state(Path(directory)) as view:
                logs.append(old_log(view, Random(len(logs)), level, is_first_release))
    Path(sys.argv[1]).write_bytes(lzma.compress(msgpack.packb(logs)))
