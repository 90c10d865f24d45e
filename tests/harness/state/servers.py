"""Backups of servers in a replicated state without a peer, and the report on them."""

import hashlib
import itertools

import pytest

from raftreg.model.server_description import described
from raftreg.state import queries
from raftreg.state.servers import changes
from raftreg.state.servers.report import Report, Selection
from tests.harness.state.replication import BACKUPS, ZONES, copy, joining, lease, rule, settle
from tests.harness.state_life import RAISES, Life, a_state, create, location, update

HOUR_US = 3_600_000_000
TENANT, ADMIN = {"project": "p", "roles": ["member"]}, {"project": "admin", "roles": ["admin"]}
NO_DOUBTS = {"problem": None, "owners": [], "kept": []}
_aliases = itertools.count()


@pytest.fixture
def life(tmp_path, monkeypatch):
    monkeypatch.setattr(changes, "_STEP_SERVERS", 2)
    with a_state(tmp_path) as view:
        life = Life(view)
        life.do(*RAISES, *map(joining, ZONES), *map(lease, ZONES), rule(**BACKUPS))
        settle(life)
        yield life


def backup(life, server="web", *, to=(), properties=None, members=(), actor=None, zone="fra", **more):
    """As Nova makes it, an hour after the last; then copied."""
    life.now_us += HOUR_US
    alias, named = f"backup {next(_aliases)}", {"image_type": "backup", "instance_uuid": server} | (properties or {})
    size = more.pop("size", 1)
    number = life.ok(create(alias, properties=named, home_zone=zone, **{"owner": "p"} | more))["number"]
    life.ok(
        update(
            number, set={"status": "active", "size": size}, add_locations=[location(alias, zone) | {"size": size}],
            set_members={member: {} for member in members}, actor=actor,
        )
    )  # fmt: skip
    for target in to:
        life.ok(copy(number, target, size=size))
    return number


def listed(life, **selection):
    report, found, after = Report(life.view, life.now_us, Selection(**selection)), [], b""
    while after is not None:
        page, after = report.page(after, 2)
        found += page
    assert report.sums()["servers"] + sum(report.sums()["exempt"].values()) == len(found)
    return found


def the_server(life):
    (server,) = listed(life)
    return server


def last_in(life, number):
    uuid = queries.get_image(life.view, {"number": number})["uuid"]
    return queries.deletion_status(life.view, {"number": number, "uuid": uuid}).get("last_in", [])


def report_health(life, zone="ams", **some):
    life.ok({"op": "set_doubts", "zone": zone, "doubts": NO_DOUBTS | some})
    settle(life)


def naming(life, name, server="web"):
    """The description for the next `backup`."""
    return {"server_name": name, "server_described": described(server, (life.now_us + HOUR_US) / 1e6)}


def finding(life, server, result, *, zone="fra", lacks=(), reason="", **more):
    found = {"server": server, "project": "p", "name": "shop", "result": result, "reason": reason, "lacks": [*lacks]}
    life.ok({"op": "report_servers", "zone": zone, "findings": [found | {"time": life.now_us + 1}], **more})


def sums(life):
    return Report(life.view, life.now_us).sums()


def states(life):
    return [server["state"] for server in listed(life)]


def with_data(life, data, **more):
    digest = hashlib.sha256(data.encode()).hexdigest()
    return backup(life, os_hash_algo="sha256", os_hash_value=digest, **{"to": ["ams"]} | more)


def restores_from(life, number):
    return the_server(life)["copy"]["uuid"] == life.image(number)["uuid"]
