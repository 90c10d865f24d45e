"""A tenant boots by name in a zone that is partitioned during a rollout of openstack-image-manager."""

import json
import random

import pytest

from ops.cloud import machine
from ops.cloud.cloud import HOME, OTHER
from ops.cloud.user import User, until
from ops.dev.keystone import USER as ADMIN
from tests.harness import image_manager
from tests.harness.nova.marks import MARKS

pytestmark = [*MARKS, pytest.mark.release, pytest.mark.needs("image-manager")]

EDGE, PUBLISHER = HOME, OTHER
# The zones deduplicate, so only the changed bytes are sent. They take over four minutes.
CHANGED_BYTES, SLOW_KIB_PER_S = 8 << 20, 32


def publish(cloud, name, version, options=""):
    """The manager's writes for a new build of the guest."""
    raw, build = cloud.base / "build.raw", cloud.base / "build.qcow2"
    changed = random.Random(f"{name} {version}").randbytes(CHANGED_BYTES)
    raw.write_bytes((cloud.base / "guest.raw").read_bytes() + changed)
    machine.run("qemu-img", "convert", "-f", "raw", "-O", "qcow2", raw, build)
    definition = image_manager.DEFINITION.format(name=name, disk_format="qcow2", version=version, url=build.as_uri())
    login = json.loads(cloud.clouds_yaml.read_text())["clouds"][f"{PUBLISHER}-{ADMIN}"]
    return image_manager.writes(cloud.base, login, cloud.image_urls[PUBLISHER], definition, options)


def catalogue(cloud, zone):
    listed = User(cloud, zone, ADMIN).ask(f"{cloud.image_urls[zone]}/v2/images?visibility=all&tag=managed_by_osism")
    return image_manager.comparable(listed["images"])


def snapshot(user, server, name):
    user.openstack(f"server image create --name {name} {server}")
    assert "os_glance_predecessor_of" not in user.finish_backup(server, name)
    user.check_whole(name)


@pytest.mark.parametrize(("name", "options"), [("between-renames", ""), ("hidden", "--hide")])
def test_a_server_boots_from_the_predecessor_and_takes_snapshots(cloud, alice, name, options):
    list(publish(cloud, name, 1))
    alice.wait_for_copy(name)
    old = alice.image(name)["id"]
    cloud.cluster.links.throttle(f"interzone-{PUBLISHER}-1", SLOW_KIB_PER_S)
    writes = publish(cloud, name, 2, options)
    for write in writes:
        if write.is_rename and name == "between-renames":
            break
    until("the changefeed", lambda: catalogue(cloud, EDGE) == catalogue(cloud, PUBLISHER))
    cloud.cut(EDGE)
    cloud.wait_state(EDGE, "degraded")
    list(writes)
    publisher = User(cloud, PUBLISHER, ADMIN)
    assert publisher.finds(old)

    assert "os_glance_predecessor_of" in alice.image(name)
    alice.boot(name, name)
    assert alice.server(name)["image"]["id"] == old
    snapshot(alice, name, f"{name}-partitioned")

    cloud.heal()
    new = publisher.image(name)["id"]
    until("the new build", lambda: alice.image(name)["id"] == new)
    snapshot(alice, name, f"{name}-healed")
    alice.boot(f"{name}-new", name)
    assert alice.server(f"{name}-new")["image"]["id"] == new
    alice.openstack(f"server delete {name} {name}-new")
