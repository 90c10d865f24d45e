"""Backups of servers in a replicated state without a peer, and the report on them."""

import hashlib
import itertools

import pytest

from raftreg.model.server_description import described
from raftreg.state import queries
from raftreg.state.servers import changes
from raftreg.state.servers.report import Report, Selection
from raftreg.state.steps import finish
from tests.harness.state.replication import BACKUPS, ZONES, copy, joining, lease, rule, settle
from tests.harness.state_life import Life, a_state, create, location, update

HOUR_US = 3_600_000_000
TENANT, ADMIN = {"project": "p", "roles": ["member"]}, {"project": "admin", "roles": ["admin"]}
NO_DOUBTS = {"problem": None, "owners": [], "kept": []}
_aliases = itertools.count()


@pytest.fixture
def life(tmp_path, monkeypatch):
    """Yield a state with live ZONES and the rule BACKUPS."""
    monkeypatch.setattr(changes, "_STEP_SERVERS", 2)
    with a_state(tmp_path) as view:
        life = Life(view)
        life.do(*map(joining, ZONES), *map(lease, ZONES), rule(**BACKUPS))
        settle(life)
        yield life


def backup(life, server="web", *, to=(), properties=None, members=(), actor=None, zone="fra", **more):
    """Advance the clock by an hour, add a backup as Nova does, and copy it to the zones `to`. Return its number."""
    life.now_us += HOUR_US
    alias = f"backup {next(_aliases)}"
    all_properties = {"image_type": "backup", "instance_uuid": server} | (properties or {})
    size = more.pop("size", 1)
    number = life.ok(create(alias, properties=all_properties, home_zone=zone, **{"owner": "p"} | more))["number"]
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
    """Return the selected servers from all pages of the report, and assert that the report's sums agree."""
    report = Report(lambda: life.view, life.now_us, Selection(**selection))
    servers = []
    after = b""
    while after is not None:
        page, after = finish(report.page(after, 2))
        servers += page
    assert finish(report.sums())["servers"] + sum(finish(report.sums())["exempt"].values()) == len(servers)
    return servers


def the_server(life):
    """Return the report on the only server."""
    (server,) = listed(life)
    return server


def last_in(life, number):
    """Return the zones that hold a deleted image as a last copy."""
    uuid = queries.get_image(life.view, {"number": number})["uuid"]
    return queries.deletion_status(life.view, {"number": number, "uuid": uuid}).get("last_in", [])


def report_health(life, zone="ams", **some):
    """Apply a zone's health report, and then the replication rules. `some` overrides the fields of NO_DOUBTS."""
    life.ok({"op": "set_doubts", "zone": zone, "doubts": NO_DOUBTS | some})
    settle(life)


def naming(life, name, server="web"):
    """Return the properties that give the server this name in the next `backup`."""
    return {"server_name": name, "server_described": described(server, (life.now_us + HOUR_US) / 1e6)}


def finding(life, server, result, *, zone="fra", lacks=(), reason="", **more):
    """Apply a backup run's report about one server."""
    fields = {"server": server, "project": "p", "name": "shop", "result": result, "reason": reason, "lacks": [*lacks]}
    life.ok({"op": "report_servers", "zone": zone, "findings": [fields | {"time": life.now_us + 1}], **more})


def sums(life):
    return finish(Report(lambda: life.view, life.now_us).sums())


def states(life):
    return [server["state"] for server in listed(life)]


def with_data(life, data, **more):
    """Add a backup that has the hash of `data`, by default with a copy in ams. Return its number."""
    digest = hashlib.sha256(data.encode()).hexdigest()
    return backup(life, os_hash_algo="sha256", os_hash_value=digest, **{"to": ["ams"]} | more)


def restores_from(life, number):
    """Return whether the report names this image as the copy from which the only server would be restored."""
    return the_server(life)["copy"]["uuid"] == life.image(number)["uuid"]
