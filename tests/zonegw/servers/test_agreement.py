"""The report names a recovery point exactly when the planner chooses that one: the real state machine, the rows that a
gateway lists, and the planner. `test_agreement_in_zones.py` has the known cases with running gateways."""

import hashlib
import os
from collections import Counter
from random import Random

import msgspec
import pytest

from raftreg.model.server_description import described
from raftreg.state import queries
from raftreg.state.copies import places
from raftreg.state.servers import retained_copies, rows
from raftreg.state.servers.report import Report
from tests.harness.state.replication import BACKUPS, ZONES, copy, joining, lease, retire, rule, settle
from tests.harness.state.servers import ADMIN, HOUR_US, NO_DOUBTS, TENANT, finding, listed
from tests.harness.state_life import Life, a_state, create, delete, location, update
from tests.zonegw.servers.fleet import Fleet, Guest
from zonegw.data.backups import is_made_in, row_of
from zonegw.servers.jobs import Outcome, VolumeOutcome
from zonegw.servers.model.backups import BEFORE_ROLLBACK, Backup, by_server
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.point_selection import choose_point
from zonegw.servers.restore.unattached_volumes import plan_remaining

SERVERS = [f"{digit * 8}-0000-4000-8000-000000000000" for digit in "12"]
TARGETS = ("ams", "lon")
SEEDS = int(os.environ.get("AGREEMENT_SEEDS", "12"))


class History:
    """`images` has properties and data of each number. `forged` are the UUIDs that no restore of project p may use."""

    def __init__(self, life, seed):
        self.life, self.random, self.images, self.forged = life, Random(seed), {}, set()
        keep_s = self.random.choice((0, 60))
        life.do(*map(joining, ZONES), *map(lease, ZONES))
        life.ok(rule(**BACKUPS | {"to_zones": list(TARGETS)}, keep_s=keep_s))
        life.ok({"op": "set_places", "zone": "fra", "places": {"fra": ["fra"]}})
        for server in SERVERS:
            self.make(server)

    def make(self, server, properties=None, *, data=None, zone="fra", actor=TENANT, members=(), size=1):
        life, alias = self.life, f"image {self.life.index}"
        properties = {"image_type": "backup", "instance_uuid": server, "owner_id": "p"} | (properties or {})
        number = life.ok(create(alias, properties=properties, home_zone=zone, owner=actor["project"]))["number"]
        digest = hashlib.sha256((data or alias).encode()).hexdigest()
        fields = {"status": "active", "size": size, "os_hash_algo": "sha256", "os_hash_value": digest}
        there = [location(alias, zone) | {"size": size}]
        life.ok(
            update(number, set=fields, add_locations=there, set_members={name: {} for name in members}, actor=actor)
        )
        self.images[number] = properties, data or alias
        for target in TARGETS:
            if target != zone and self.random.random() < 0.6:
                life.ok(copy(number, target, size=size))
        return life.image(number)["uuid"]

    def live(self):
        found = (queries.get_image(self.life.view, {"number": number}) for number in self.images)
        return [image for image in found if "deleted" not in image]

    def step(self):
        life, random = self.life, self.random
        life.now_us += 2 * HOUR_US
        server, zone = random.choice(SERVERS), random.choice(TARGETS)
        number = random.choice([image["number"] for image in self.live()] or [1])
        recent, note = random.choice(list(self.images)[-6:]), described(server, life.now_us / 1e6)
        match random.randrange(24):
            case 0 | 1:
                self.make(server, random.choice(({}, {"server_described": note})), size=random.choice((0, 1, 1, 1)))
            case 2 | 22:
                for disk in random.sample(("1/2", "2/2"), random.choice((1, 2, 2))):
                    self.make(server, {"server_described": note, "server_disk": disk})
            case 3:
                self.make(server, actor=ADMIN, members=["p"])
            case 4:
                self.forged.add(self.make(server, actor={"project": "mallory"}, members=["p"]))
            case 5:
                properties, data = self.images[recent]
                if "server_described" in properties:
                    self.forged.add(self.make(server, properties, data=data, zone=random.choice(("fra", zone))))
            case 6 | 7 | 8 | 9 | 10:
                life.do(delete(number, rotated=random.random() < 0.6))
            case 11 | 12:
                life.do(copy(number, zone))
            case 13:
                life.do(update(number, remove_locations=[f"{number} {zone}"], actor={"zone": zone}))
            case 14:
                life.do(update(number, set={"status": random.choice(("active", "deactivated"))}))
            case 15 | 16:
                value = random.choice((note, note, "undone"))
                life.do(update(number, set={"properties.server_deleted": value}, actor=random.choice((TENANT, ADMIN))))
            case 17:
                name = random.choice(("instance_uuid", "server_disk", "server_described", "server_deleted"))
                life.do(update(number, unset=[f"properties.{name}"], actor=TENANT))
            case 18:
                life.ok({"op": "set_places", "zone": zone, "places": {zone: [random.choice(("fra", "ams", zone))]}})
            case 19:
                life.ok(lease(random.choice(("fra", zone)), live=random.random() < 0.6))
            case 20:
                life.ok({"op": "set_doubts", "zone": zone, "doubts": NO_DOUBTS | {"kept": [recent]}})
            case 21:
                life.do({"op": "confirm_deletions", "zone": zone, "numbers": [recent]})
            case _:
                result = random.choice(("failed", "excluded", "deleted", "backed_up"))
                finding(life, server, result, lacks=random.choice(([], [], ["volumes"])))
        settle(life)

    def is_live(self, zone):
        return zone != "fra" and queries.get_zone(self.life.view, zone)["live"]

    def planned_in(self, zone):
        """A gateway has the live images and its own retained copies, and knows which of those it can't read."""
        view = self.life.view
        shared = {name: places.places_of(view, name) for name in places.all_sharers(view)}
        images = [(image, None) for image in self.live()]
        for image in retained_copies.page(view, zone, 0, 1000)[0]:
            lost = {"locations": []} if image["number"] in rows.health_report_of(view, zone)["kept"] else {}
            images.append((image | lost, "last" if retained_copies.is_last(view, zone, image["number"]) else "delay"))
        found = [
            row_of(image, image["properties"], shared) | {"kept": how}
            for image, how in images
            if is_made_in(image, "fra")
        ]
        every = by_server(msgspec.convert(found, list[Backup]), ())
        items = (choose_point(series, RestoreOptions("fra"), self.is_live, Outcome("", "", "")) for series in every)
        return {(item.series.project, item.series.server): item.backup for item in items if item}

    def check(self):
        """Returns the states that it has met."""
        plans = {zone: self.planned_in(zone) for zone in TARGETS if self.is_live(zone)}
        report = listed(self.life)
        named = {(server["project"], server["server"]): server["copy"] for server in report if server["restorable"]}
        assert {server["zone"] for server in report} <= {"fra"}
        assert named.keys() == {server for planned in plans.values() for server in planned}
        for server, point in named.items():
            assert {plans[zone][server].id for zone in point["zones"] if zone in plans} == {point["uuid"]}
            assert all(
                chosen[server].created_us <= point["created_at"] for chosen in plans.values() if server in chosen
            )
            assert server[0] != "p" or point["uuid"] not in self.forged
        assert all(server["restorable"] for server in report if server["state"] == "safe")
        return [server["state"] for server in report]


@pytest.mark.slow
def test_report_and_planner_agree_after_each_step_of_generated_histories(tmp_path):
    met = Counter()
    for seed in range(SEEDS):
        print("seed", seed)
        (tmp_path / str(seed)).mkdir()
        with a_state(tmp_path / str(seed)) as view:
            history = History(Life(view), seed)
            for _ in range(80):
                history.step()
                met.update(history.check())
            history.life.ok(lease("fra", live=False))
            retire(history.life, "fra", "ber")
            met.update(history.check())
    assert met.keys() >= {"safe", "behind", "deleted", "excluded", "volumes", "no_backup", "backup_failed", "zone_away"}


class MovingFleet(Fleet):
    """Volumes move and are detached, also during a night, and servers are rolled back, restored and failed back."""

    def __init__(self, life, seed):
        super().__init__(life, seed, keep=1 + seed % 2, copied=0.8)
        self.guests = [Guest(self.new_id(), [self.new_volume()]) for _ in range(2)]
        self.detached = [self.new_volume()]
        self.abroad = set()  # the volumes in ams, which replace their parents
        self.night(self.guests)

    def move(self):
        source, target = self.random.sample([self.detached, *(guest.volumes for guest in self.guests)], 2)
        if source:
            target.append(source.pop())

    def step(self):
        position = self.random.randrange(len(self.guests))
        guest = self.guests[position]
        match self.random.choice(
            ("night", "night", "night", "moves at night", "move", "move", "rollback", "restore", "failback")
        ):
            case "night":
                self.night(self.guests)
            case "moves at night":
                self.night(self.guests, self.move)
            case "move":
                self.move()
            case "rollback":
                self.save(guest, BEFORE_ROLLBACK)
                if self.detached:  # it returns as a new volume
                    guest.volumes.append(self.new_volume(self.detached.pop()))
            case "restore":
                self.guests[position] = self.restored(guest, "fra")
                self.save(self.guests[position])
                self.note_deletion(guest)
            case "failback":
                self.save(abroad := self.restored(guest, "ams"))
                self.guests[position] = self.restored(abroad, "fra")
                self.note_deletion(abroad)
                self.abroad.update(volume.id for volume in abroad.volumes)
        settle(self.life)

    def check(self):
        """Returns the ways in which volumes and servers were accounted for."""
        options = RestoreOptions("fra")
        points = self.planned()
        ways = [(volume.old.id, "attached") for plan in points.plans for volume in plan.volumes]
        for history in points.remaining_volumes():
            outcome = VolumeOutcome("", "", "")
            is_restored = plan_remaining(history, options, "ams".__eq__, outcome)
            ways.append((history.volume.id, "unattached" if is_restored else outcome.result))
        restored_ids = [volume.old.id for plan in points.plans for volume in plan.volumes]
        assert len(restored_ids) == len({*restored_ids})

        report = Report(lambda: self.life.view, self.life.now_us)
        lines = {row["server"]: report.with_id(row["server"])[0] for row in listed(self.life)}
        copied = {image["uuid"] for image in self.images() if len(image["locations"]) > 1}
        for volume_id, images in self.saved.items():
            disk = self.volumes[volume_id].disk_id
            abroad = {key for key in self.abroad if self.volumes[key].parent == volume_id}
            versions = {volume_id, *abroad, *(key for key, volume in self.volumes.items() if volume.parent in abroad)}
            versions |= {self.volumes[volume_id].parent} & self.abroad  # its server may fall back to its point there
            own_ways = {way for key, way in ways if key in versions}
            assert {*images[-self.policy.last :]} <= self.numbers.keys(), "retention has lost a volume's backup"
            assert own_ways & {"attached", "unattached"} if images[-1] in copied else own_ways - {"left out"}
            assert any(disk in str(line["notes"]) or self.has_disk(line, disk) for line in lines.values())
        for guest in self.guests:
            family = {guest.id, *guest.ancestors}
            plans = [plan for plan in points.plans if plan.series.server in family]
            newest = max(
                (lines[key]["copy"]["created_at"] for key in family & lines.keys() if lines[key]["restorable"]),
                default=0,
            )
            assert len(plans) == 1 if newest else len(plans) <= 1
            for plan in plans:
                assert plan.backup.created_us >= newest
                if lines.get(guest.id, {}).get("state") == "safe":
                    assert plan.backup.id == lines[guest.id]["copy"]["uuid"]
                ways.append((None, "own" if plan.backup.server == plan.series.server else "related"))
        return [way for _, way in ways]

    def has_disk(self, line, disk):
        series = self.series("fra", "ams")
        return any(
            backup.id in line["disks"] and backup.properties["server_disk_id"] == disk
            for own in series
            for backup in own.backups
        )


@pytest.mark.release
def test_no_volume_is_unaccounted_for_after_moves_detaches_rollbacks_and_failbacks(tmp_path):
    met = Counter()
    for seed in range(SEEDS):
        print("seed", seed)
        (tmp_path / str(seed)).mkdir()
        with a_state(tmp_path / str(seed)) as view:
            fleet = MovingFleet(Life(view), seed)
            for _ in range(14):
                fleet.step()
                met.update(fleet.check())
    assert met.keys() == {"attached", "unattached", "skipped", "own", "related"}
