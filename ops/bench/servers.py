"""The time of the report by server with many servers and with few, and the bytes that a server adds to the state.

The servers are in five zones, and their backups from the hours of one week; one in 11 has no copy yet. Both states are
read in turns, and the median counts. Bytes are those of the LMDB pages that deleting the servers' rows frees.
"""

from __future__ import annotations

import argparse
import random
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager

import lmdb

from ops.bench.live_image import DAYS, ZONES, Command, Registry, backup
from raftreg.model.findings import FINDINGS_MAX
from raftreg.state.encoding.tables import View
from raftreg.state.servers.report import Report, Selection
from raftreg.state.steps import finish

FEW = 10_000
RATIO_MAX = 1.5
BYTES_MAX = 300
# A drill that has passed has 31 bytes, and pages that have just been split are half empty.
DRILL_BYTES_MAX = 100
_NOW_US = 1_800_000_000_000_000
_DAY_US = 86_400_000_000
_ENTRY = 500
_PAGE = 100
_TURNS = 101
_FINDING = {"name": "web-frontend-01", "result": "backed_up", "reason": "", "lacks": [], "time": _NOW_US}
_SELECTIONS = {
    "all servers": Selection(), "one zone": Selection(zones=["zone1"]), "one state": Selection(states=["safe"]),
    "one project": Selection(project=backup(0, 0, "", 0)[0]["attributes"]["owner"]),
}  # fmt: skip


def _backup(server: int, day: int, made_us: int) -> Command:
    create, upload = backup(server, day, f"zone{server % ZONES}", 0)
    (original,) = upload["add_locations"]
    copies = [original | {"zone": f"zone{(server + 1) % ZONES}", "key": original["key"][::-1]}] * (server % 11 > 0)
    made = {"attributes": create["attributes"] | upload["set"], "locations": [original, *copies], "created_at": made_us}
    return create | made | {"number": None, "actor": None}


def _drill(server: int, day: int) -> Command:
    image = backup(server, day, "", 0)[0]["uuid"]
    return {"op": "record_drill", "zone": f"zone{(server + 1) % ZONES}", "backup": image, "failure": None}


def _report_all(registry: Registry, servers: int) -> None:
    """Give each server the finding of a nightly run."""
    for zone in range(ZONES):
        own = range(zone, servers, ZONES)
        for start in range(0, len(own), FINDINGS_MAX):
            creates = (backup(server, 0, "", 0)[0] for server in own[start : start + FINDINGS_MAX])
            findings = [
                {"server": create["properties"]["instance_uuid"], "project": create["attributes"]["owner"], **_FINDING}
                for create in creates
            ]
            registry.apply("", {"op": "report_servers", "zone": f"zone{zone}", "findings": findings})


def _bytes_after_rotation(servers: int, days: int) -> float:
    with loaded(servers, days) as registry:
        _report_all(registry, servers)
        for day in range(days - DAYS):
            old = (backup(server, day, "", 0)[0]["uuid"] for server in range(servers))
            numbers = [registry.apply("", {"op": "delete_image", "image": {"uuid": uuid}})["number"] for uuid in old]
            for zone in range(ZONES):
                registry.apply("", {"op": "confirm_deletions", "zone": f"zone{zone}", "numbers": numbers})
        return registry.bytes_by_table()["servers"] / servers


@contextmanager
def loaded(servers: int, days: int = 1) -> Iterator[Registry]:
    """Yield a state with `servers` servers, each with one backup for each of `days` days."""
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as directory,
        lmdb.open(directory, map_size=1 << 36, sync=False, meminit=False) as env,
    ):
        registry = Registry(env)
        chance = random.Random(1)
        for zone in (f"zone{number}" for number in range(ZONES)):
            joining = {"op": "register_gateway", "zone": zone, "gateway": zone, "endpoint": f"https://{zone}"}
            registry.apply("", joining, {"op": "set_zone_lease", "zone": zone, "live": True})
        registry.apply("", {"op": "set_rule", "name": "backups", "rule": {"copies": 2}}, {"op": "apply_rules"})
        registry.apply("", {"op": "allocate_ids", "count": 65_536})  # lower numbers would take fewer bytes
        order = [(server, _NOW_US - chance.randrange(7 * _DAY_US)) for server in chance.sample(range(servers), servers)]
        for day in range(days):
            for start in range(0, servers, _ENTRY):
                batch = order[start : start + _ENTRY]
                registry.apply("", *(_backup(server, day, last - (days - 1 - day) * _DAY_US) for server, last in batch))
        yield registry


def _read_s(registry: Registry, selection: Selection) -> float:
    with registry.env.begin() as txn:
        began = time.process_time()
        report = Report(lambda: View(txn, registry.database), _NOW_US, selection)
        if not (finish(report.page(b"", _PAGE))[0] and finish(report.sums())["servers"]):
            raise RuntimeError(f"no server is in {selection}")
        return time.process_time() - began


def bytes_of_server(servers: int, days: int, *, drilled: bool = False) -> float:
    with loaded(servers, days) as registry:
        for start in range(0, servers if drilled else 0, _ENTRY):
            registry.apply("", *(_drill(server, days - 1) for server in range(servers)[start : start + _ENTRY]))
        return registry.bytes_by_table()["servers"] / servers


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m ops.bench.servers", description=__doc__)
    parser.add_argument("--servers", type=int, default=1_000_000, help="default: %(default)s")
    servers = max(parser.parse_args().servers, FEW)
    ratios = []
    print(f"| first page and sums, in ms | {FEW:,} servers | {servers:,} | ratio |\n| --- | ---: | ---: | ---: |")
    with loaded(FEW) as few, loaded(servers) as many:
        sizes = many.bytes_by_table()["servers"] / servers, bytes_of_server(FEW, DAYS)
        _report_all(few, FEW)
        _report_all(many, servers)
        for name, selection in _SELECTIONS.items():
            turns = [(_read_s(few, selection), _read_s(many, selection)) for _ in range(_TURNS)]
            small, large = (statistics.median(times) for times in zip(*turns, strict=True))
            ratios.append(large / small)
            print(f"| {name} | {small * 1000:.2f} | {large * 1000:.2f} | {large / small:.2f} |")
    drill = bytes_of_server(FEW, DAYS, drilled=True) - sizes[1]
    print(f"\nbytes of a server: {sizes[0]:.0f} with one backup, {sizes[1]:.0f} with {DAYS}; a drill adds {drill:.0f}")
    print(f"with its finding, after 40 nights of rotation: {_bytes_after_rotation(_ENTRY, 40):.0f}")
    is_met = max(ratios) <= RATIO_MAX and max(sizes) <= BYTES_MAX and drill <= DRILL_BYTES_MAX
    print(f"at most {RATIO_MAX} times as long, {BYTES_MAX} and {DRILL_BYTES_MAX} bytes: {'PASS' if is_met else 'FAIL'}")
    raise SystemExit(0 if is_met else 1)


if __name__ == "__main__":
    main()
