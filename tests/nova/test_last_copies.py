"""P12 with a running Nova, and what docs/guide/server-backups.md says of Nova's backups.

One test burns the home zone. The others use only the other zone, so their order doesn't matter.
"""

import json

import pytest

from ops.cloud.cloud import HOME, OTHER
from ops.cloud.user import User, until
from ops.dev.keystone import USER as ADMIN
from raftreg.cli.connection import AT_RISK
from tests.harness.nova.marks import MARKS

pytestmark = [*MARKS, pytest.mark.release]

LOCAL_IMAGE = "local"


@pytest.fixture(scope="module")
def abroad(cloud):
    """The tenant in the zone that survives, with an image whose data are there."""
    user = User(cloud, OTHER)
    user.openstack(f"image create --disk-format qcow2 --file {cloud.base}/guest.qcow2 {LOCAL_IMAGE}")
    return user


def listed(user):
    return set(user.openstack("image list -f value -c Name").split())


def test_a_guest_comes_back_when_its_zone_burns_between_rotation_and_copy(cloud, alice, abroad):
    cloud.raftreg(f"rule set backups --property image_type=backup --from {HOME} --to {OTHER}")
    # The other zone would hold a public image.
    alice.openstack(f"image create --disk-format qcow2 --file {cloud.base}/guest.qcow2 private")
    before = alice.boot("web", "private")
    server = alice.server("web")["id"]
    monday = alice.back_up("web", "monday", rotate=1)["id"]
    after = alice.report("web")
    alice.wait_reported("web", "safe", "monday")

    cloud.cluster.links.cut(f"interzone-{HOME}-1")
    # The guest may have written one more record than its console showed.
    until("records that the first backup lacks", lambda: alice.report("web").wrote > after.wrote + 1)
    alice.back_up("web", "tuesday", rotate=1)
    assert alice.backups("web") == ["tuesday"]
    until("the rotation in the other zone", lambda: not abroad.image("monday"))
    for user in (alice, abroad):
        assert listed(user) & {"monday", "tuesday"} == {"tuesday"}
    (line,) = json.loads(cloud.raftreg(f"server list --zone {HOME} --json", AT_RISK))["servers"]
    assert (line["server"], line["state"], line["newest"]["name"]) == (server, "behind", "tuesday")
    assert (line["copy"]["uuid"], line["copy"]["deleted"]) == (monday, True)
    base = alice.image("private")["id"]

    cloud.destroy(HOME)

    def boots_with_the_first_backup(name, image):
        now = abroad.boot(name, image)
        assert now.continues(before)
        assert now.booted_at <= after.wrote + 1

    shown = " ".join(cloud.raftreg(f"server show {server}", AT_RISK).split())
    assert f"recovery point {monday} in {OTHER}" in shown
    until("the zone to notice the loss", lambda: abroad.finds(monday))
    boots_with_the_first_backup("restored", monday)
    assert "monday" not in listed(abroad)

    undeleted = json.loads(cloud.cluster.zonegw(f"{OTHER}-1", "data", "undelete", monday, "--json"))["image"]
    assert abroad.image("monday")["id"] == undeleted
    boots_with_the_first_backup("undeleted", "monday")

    assert f"no other zone has its base image {base}: after a restore, `server rescue` needs --image" in shown
    running = abroad.report("restored")
    abroad.openstack(f"server rescue --image {LOCAL_IMAGE} restored")
    assert abroad.report("restored", "RESCUE").label != running.label
    abroad.openstack("server unrescue restored")
    assert abroad.report("restored").continues(running)


def test_an_administrators_backup_is_reported_for_the_servers_project_which_a_rule_may_miss(cloud, abroad):
    abroad.boot("db", LOCAL_IMAGE)
    server, admin = abroad.server("db"), User(cloud, OTHER, ADMIN)
    project = server["tenant_id"]
    cloud.raftreg(f"rule set tenant --property image_type=backup --from {OTHER} --copies 2 --project {project}")
    admin.begin_backup(server["id"], "by-admin")
    abroad.wait_reported("db", "no_rule", "by-admin")

    owner = admin.image("by-admin")["owner"]
    assert owner != project
    servers = json.loads(cloud.raftreg(f"server list --project {project} --json", AT_RISK))["servers"]
    (line,) = (one for one in servers if one["server"] == server["id"])
    assert f"an administrator made it, so it belongs to project {owner}" in line["reason"]


def test_a_backup_without_backup_type_leaves_the_rotation(abroad):
    abroad.boot("mail", LOCAL_IMAGE)
    abroad.back_up("mail", "january", rotate=1)
    abroad.openstack("image unset --property backup_type january")
    abroad.back_up("mail", "february", rotate=1)
    assert abroad.backups("mail") == ["january", "february"]
