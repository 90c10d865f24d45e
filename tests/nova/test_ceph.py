"""Guests whose disks are in Ceph, with the settings of docs/guide/ceph.md."""

import json

import pytest

from ops.cloud.cloud import HOME, OTHER, Plan
from ops.cloud.opening import IMAGE
from ops.cloud.user import User
from tests.harness.nova.marks import MARKS
from tests.harness.nova.operators import Operator, create, settled

pytestmark = [*MARKS, pytest.mark.needs("ceph"), pytest.mark.release]


@pytest.fixture(scope="module")
def plan():
    return Plan(ceph=True)


def parent_pool(cloud, server):
    return json.loads(cloud.ceph.rbd("info", "--format=json", f"vms/{server['id']}_disk"))["parent"]["pool"]


def test_the_backup_of_a_guest_that_is_no_clone_warns_that_nova_suspends_it(cloud, alice):
    alice.openstack(f"image create --disk-format qcow2 --file '{cloud.base / 'guest.qcow2'}' packed")
    flat = create(alice, "flat", imageRef=alice.image("packed")["id"])
    for server in (flat, create(alice, "cloned")):
        settled(alice, server)
    alice.openstack("image delete packed")
    night = Operator(cloud, HOME).outcomes("backup flat cloned")
    assert "direct snapshot failed" in (cloud.logs / f"{HOME}-nova-compute.log").read_text()
    assert "the guest was suspended" in night["flat"]["notes"][0]
    assert night["cloned"]["notes"] == []


def test_guests_are_clones_and_their_backups_boot_in_both_zones(cloud, alice):
    before = alice.boot("web", IMAGE)
    assert parent_pool(cloud, alice.server("web")) == "images"
    backup = alice.back_up("web", "monday")
    # Nova has written it into the pool itself.
    assert backup["id"] in cloud.ceph.rbd("ls", "images").split()
    assert alice.boot("clone", "monday").continues(before)
    assert parent_pool(cloud, alice.server("clone")) == "images"

    far = User(cloud, OTHER)
    far.wait_for_copy("monday")
    cloud.destroy(HOME)
    assert far.boot("web", "monday").continues(before)
