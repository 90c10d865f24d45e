"""What Nova does with images beyond the story of `make cloud`: rescue, rebuild, and uploads that break."""

import pytest

from ops.cloud.cloud import HOME, OTHER
from ops.cloud.opening import IMAGE
from ops.cloud.user import User, until
from tests.harness.nova.marks import MARKS

pytestmark = [*MARKS, pytest.mark.release]

# An upload then takes over a minute, so a fault always hits it.
SLOW_KIB_PER_S = 128


@pytest.fixture(params=["connected", "cut off"])
def link(request, cloud, alice):
    if request.param == "cut off":
        cloud.cut(HOME)
        cloud.wait_state(HOME, "degraded")
    return request.param.replace(" ", "-")


def test_a_server_is_rescued_from_another_image_and_rebuilt_from_its_backup(alice, link):
    name, backup = f"web-{link}", f"backup-{link}"
    before = alice.boot(name, IMAGE)
    alice.back_up(name, backup)
    after = alice.report(name)

    alice.openstack(f"server rescue --image {IMAGE} {name}")
    rescuer = alice.report(name, "RESCUE")
    assert rescuer.booted_at == 0
    assert rescuer.label != before.label
    alice.openstack(f"server unrescue {name}")
    assert alice.report(name).continues(after)

    alice.openstack(f"server rebuild --image {backup} {name}")
    rebuilt = alice.report(name)
    assert rebuilt.continues(before)
    assert rebuilt.booted_at <= after.wrote
    alice.openstack(f"server delete {name}")


def test_a_rebuild_from_data_that_are_cut_off_erases_the_disk_as_the_guide_warns(cloud, alice):
    User(cloud, OTHER).openstack(f"image create --disk-format qcow2 --file {cloud.base}/guest.qcow2 far")
    until("the image of the other zone", lambda: alice.image("far").get("status") == "active")
    before = alice.boot("db", IMAGE)
    disk = alice.nova.instances / alice.server("db")["id"] / "disk"
    # Where packets are dropped, the clients' and the balancer's repetitions take minutes.
    cloud.cut(HOME, "reset")
    cloud.wait_state(HOME, "degraded")
    alice.back_up("db", "before-rebuild")

    # The guide's precaution stops here, and the server is untouched.
    assert "503" in alice.refusal("image save --file /dev/null far")
    assert disk.exists()
    alice.openstack("server rebuild --image far db")
    assert f"zone {OTHER} can't send the data" in alice.settled("db", "ERROR")["fault"]["message"]
    assert not disk.exists()

    alice.openstack("server rebuild --image before-rebuild db")
    assert alice.report("db").continues(before)


def kill_balancer(cloud):
    balancer = cloud.cluster.groups[HOME].balancer.process
    balancer.kill()
    cloud.cluster.start_process(balancer.name)


def kill_gateways(cloud):
    cloud.cluster.kill(*cloud.gateways(HOME))
    cloud.cluster.start_and_wait(*cloud.gateways(HOME))


@pytest.mark.parametrize("fault", [kill_balancer, kill_gateways])
def test_an_upload_that_breaks_costs_neither_the_earlier_backup_nor_the_disk(cloud, alice, fault):
    name, link = fault.__name__, cloud.images_link(HOME)
    alice.boot(name, IMAGE)
    alice.back_up(name, f"{name}-good", rotate=1)

    def break_upload(command, image):
        repetitions = alice.nova.repeated_uploads()
        cloud.cluster.links.throttle(link, SLOW_KIB_PER_S)
        alice.openstack(command)
        until("the upload", lambda: alice.image(image).get("status") == "saving")
        fault(cloud)
        cloud.cluster.links.heal(link)
        # Nova does not rewind its file, so no repetition can make a whole image.
        alice.settled(name)
        cloud.cluster.groups[HOME].wait_healthy()
        assert alice.nova.repeated_uploads() > repetitions
        assert alice.image(image).get("status") != "active"

    break_upload(f"server backup create --type daily --rotate 1 --name {name}-broken {name}", f"{name}-broken")
    assert alice.image(f"{name}-good")["status"] == "active"
    alice.check_whole(f"{name}-good")

    before = alice.report(name)
    break_upload(f"server shelve {name}", f"{name}-shelved")
    alice.openstack(f"server reboot --hard {name}")
    assert alice.report(name).continues(before)
