"""A project's servers and volumes, whose nights run the real rotation against the real state machine."""

from dataclasses import dataclass, field
from itertools import count
from random import Random
from types import SimpleNamespace

import msgspec
from msgspec.structs import replace

from raftreg.model.server_description import DELETED, described
from raftreg.state import queries
from raftreg.state.servers import retained_copies
from tests.harness.servers.examples import nova_server, own_backups
from tests.harness.state.replication import ZONES, copy, joining, lease, rule, settle
from tests.harness.state.servers import ADMIN, HOUR_US
from tests.harness.state_life import create, delete, location, update
from zonegw.data.backups import is_made_in, row_of
from zonegw.servers.adapters.cinder_records import CinderVolume
from zonegw.servers.backup.new_point import NewPoint
from zonegw.servers.backup.options import BackupOptions, Selection
from zonegw.servers.backup.rotation import to_delete
from zonegw.servers.backup.volume_retention import VolumeRetention
from zonegw.servers.model.backups import Backup, by_server, format_at
from zonegw.servers.model.description import Description, Flavor
from zonegw.servers.model.details import Details
from zonegw.servers.model.retention import Policy
from zonegw.servers.model.volumes import SOURCE, Volume
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.project_points import ProjectPoints

OTHER_ZONE = {"fra": "ams", "ams": "fra"}


@dataclass
class Guest:
    id: str
    volumes: list = field(default_factory=list)
    ancestors: list = field(default_factory=list)
    zone: str = "fra"
    project: str = "p"
    restored_s: int = 0


class Fleet:
    """`saved` has the UUIDs of each volume's nightly images in fra, oldest first. `copied` is the chance of a copy."""

    def __init__(self, life, seed=0, keep=2, copied=1.0):
        self.life = life
        self.random = Random(seed)
        self.policy = Policy(keep)
        self.copied = copied
        self.in_cinder = {}
        self.volumes = {}
        self.saved = {}
        self.numbers = {}
        self._ids = count(1)
        life.do(*map(joining, ZONES), *map(lease, ZONES))
        life.ok(rule(properties={"image_type": "backup"}, to_zones=["ams", "fra"]))
        settle(life)

    def new_id(self):
        return f"{next(self._ids):08}-0000-4000-8000-000000000000"

    def new_volume(self, source=None):
        volume = (
            replace(source, id=self.new_id(), ancestor=source.disk_id, parent=source.id)
            if source
            else Volume(self.new_id(), 1, "data")
        )
        self.in_cinder[volume.id] = CinderVolume(volume.id, "in-use", metadata={SOURCE: source.id} if source else {})
        self.volumes[volume.id] = volume
        return volume

    def restored(self, guest, zone):
        return Guest(
            self.new_id(),
            [*map(self.new_volume, guest.volumes)],
            [guest.id, *guest.ancestors][:9],
            zone,
            restored_s=int(self.now_s()),
        )

    def now_s(self):
        return self.life.now_us / 1e6

    def images(self):
        return [queries.get_image(self.life.view, {"number": number}) for number in self.numbers.values()]

    def series(self, made_in, seen_in):
        view = self.life.view
        images = [(image, None) for image in self.images()]
        retained, _ = retained_copies.page(view, seen_in, 0, 1000)
        images += [(image, "last") for image in retained if retained_copies.is_last(view, seen_in, image["number"])]
        rows = [
            row_of(image, image["properties"], {}) | {"kept": how, "zone": made_in}
            for image, how in images
            if is_made_in(image, made_in)
        ]
        return by_server(msgspec.convert(rows, list[Backup]), ())

    def save(self, guest, kind="daily"):
        """Make a recovery point, and return the UUID of its root disk."""
        life = self.life
        life.now_us += 2 * HOUR_US
        description = Description(Flavor("tiny", 1, 1, 1), ancestors=guest.ancestors, restored_s=guest.restored_s)
        point = NewPoint(self, nova_server(id=guest.id), kind, description, Details(volumes=guest.volumes))
        for volume in (None, *guest.volumes):
            alias = f"image {life.index}"
            properties = point.properties(volume) | {
                "image_type": "backup",
                "instance_uuid": guest.id,
                "backup_type": kind,
            }
            number = life.ok(create(alias, properties=properties, home_zone=guest.zone, owner=guest.project))["number"]
            life.ok(
                update(
                    number,
                    set={"status": "active", "size": 1},
                    add_locations=[location(alias, guest.zone) | {"size": 1}],
                )
            )
            if self.random.random() < self.copied:
                life.ok(copy(number, OTHER_ZONE[guest.zone], size=1))
            point.images.append(uuid := life.image(number)["uuid"])
            self.numbers[uuid] = number
            if volume and (kind, guest.zone) == ("daily", "fra"):
                self.saved.setdefault(volume.id, []).append(uuid)
        return point.images[0]

    def set_properties(self, uuid, properties):
        changes = {f"properties.{name}": value for name, value in properties.items()}
        self.life.ok(update(self.numbers[uuid], set=changes, actor=ADMIN))

    def _images_of(self, guest):
        return [image for image in self.images() if image["properties"]["instance_uuid"] == guest.id]

    def note_deletion(self, guest):
        for image in self._images_of(guest):
            self.set_properties(image["uuid"], {DELETED: described(guest.id, self.now_s())})

    def night(self, guests, between=lambda: None):
        """Save and rotate each server in fra, and call `between` after each."""
        cinder = SimpleNamespace(list_volumes=lambda **_: list(self.in_cinder.values()))
        cloud = SimpleNamespace(cinder=cinder, gateway=self, now_s=self.now_s)
        options = BackupOptions(Selection("daily"), self.policy, 0, 1, 1, None, is_dry=False, volumes=True)
        retention = VolumeRetention(cloud, options, self.series("fra", "fra"))
        for guest in guests:
            root = self.save(guest)
            backups = own_backups(
                image["properties"]
                | {
                    "id": image["uuid"],
                    "status": "active",
                    "size": 1,
                    "created_at": format_at(image["created_at"] / 1e6),
                }
                for image in self._images_of(guest)
                if image["properties"]["backup_type"] == "daily"
            )
            point = backups.current(root, 0, self.now_s())
            decisions = backups.plan_rotation(self.policy, point)
            for uuid in to_delete(retention.revise("p", backups, decisions, self.policy, point, guest.volumes)):
                self.life.ok(delete(self.numbers.pop(uuid), rotated=True))
            between()

    def planned(self, **options):
        """The choices of a restore from fra in ams."""
        own = [series for series in self.series("fra", "ams") if series.project == "p"]
        options = RestoreOptions("fra", **options)
        points = ProjectPoints(own, self.series("ams", "ams"), options, "ams".__eq__)
        points.choose([series for series in own if not options.servers or series.server in options.servers], "p")
        return points
