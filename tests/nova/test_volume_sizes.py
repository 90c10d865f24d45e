"""Backups and restores of volumes whose devices don't have the whole GiB that Cinder has recorded.

Ceph is the default store of the first zone, beside a deduplicating store for backups.
"""

import os
import socket
import socketserver
import threading
from contextlib import ExitStack, contextmanager, suppress

import pytest
import requests

from chaos.cluster.ports import HOST
from ops.cloud import machine
from ops.cloud.cloud import HOME, STORE, Plan
from ops.cloud.opening import IMAGE
from ops.cloud.user import until
from raftreg.service.settings import to_toml
from tests.harness.nova.faults import Balancer
from tests.harness.nova.marks import MARKS
from tests.nova import volumes
from tests.nova.projects import tenants
from tests.nova.volumes import disk

pytestmark = [*MARKS, pytest.mark.release]
MIB = 1 << 20
GIB = 1 << 30


@pytest.fixture(scope="module")
def plan():
    return Plan(volumes=True, ceph=True)


@pytest.fixture(scope="module", autouse=True)
def _store_for_backups(cloud):
    entry = STORE | {"name": "backups", "directory": "backups", "backups": True}
    for gateway in cloud.gateways(HOME):
        with (cloud.cluster.wiring.gateway_dir(gateway) / "zonegw.toml").open("a") as file:
            file.write(f"\n[[stores]]\n{to_toml(entry)}")
        cloud.cluster.stop_process(gateway)
        cloud.cluster.start_and_wait(gateway)


def device(user, volume, offset=0):
    """Return qemu's options for the volume's data from `offset` on."""
    conf = user.cloud.cephs[user.zone].conf
    return f"driver=raw,offset={offset},file.driver=rbd,file.pool=volumes,file.image=volume-{volume},file.conf={conf}"


def fill_end(user, volume, size):
    file = user.cloud.base / f"end-{volume}"
    file.write_bytes(os.urandom(512))
    machine.run("qemu-io", "--image-opts", "-c", f"write -s {file} {size - 512} 512", device(user, volume))


def resized(user, size, image=None):
    """Return a volume of 1 GiB whose device has `size` bytes, as from a driver that rounds sizes."""
    volume = user.add_volume(image)
    user.cloud.cephs[user.zone].rbd("resize", "--allow-shrink", "--size", f"{size}B", f"volumes/volume-{volume}")
    fill_end(user, volume, size)
    return volume


def adopted(user, size):
    """Return a volume that Cinder has made of an existing Ceph image, and transferred to the user."""
    operator = user.operator
    user.cloud.cephs[user.zone].rbd("create", "--size", f"{size}B", "volumes/migrated")
    (pool,) = operator.cinder("scheduler-stats/get_pools")["pools"]
    request = {"volume": {"host": pool["name"], "ref": {"source-name": "migrated"}}}
    volume = operator.cinder("manageable_volumes", request)["volume"]["id"]
    until("the adopted volume", lambda: volumes.shown(operator, volume)["status"] == "available")
    # Cinder records no service for an adopted volume, and Nova needs that to lock a shared target. Ceph has none.
    user.cloud.edit_nova(HOME, f"UPDATE {HOME}_cinder.volumes SET shared_targets = 0 WHERE id = '{volume}'")
    transfer = operator.cinder("os-volume-transfer", {"transfer": {"volume_id": volume}})["transfer"]
    user.cinder(f"os-volume-transfer/{transfer['id']}/accept", {"accept": {"auth_key": transfer["auth_key"]}})
    fill_end(user, volume, size)
    return volume


def count_uploads(cloud):
    log = (cloud.logs / f"{HOME}-cinder-volume.log").read_text()
    assert "Upload volume to image encountered an error" not in log, "the Ceph driver would keep the volume open"
    return log.count("Copy volume to image completed successfully")


def test_smaller_and_larger_devices_are_measured_once_and_restored_with_all_their_data(cloud):
    home, other = tenants(cloud)
    sizes = [GIB + 1664 * 1024, 1500 * MIB]
    larger = resized(home, sizes[0], IMAGE)
    smaller = adopted(home, sizes[1])
    home.build("db", imageRef="", block_device_mapping_v2=[disk(larger, boot_index=0), disk(smaller)])
    before = volumes.everything(home.operator)
    in_ceph = cloud.ceph.rbd("ls", "images")
    home.run("backup")
    assert [image["size"] for image in volumes.backups(home)] == sizes

    uploads = count_uploads(cloud)
    assert uploads > len(sizes)
    fill_end(home, smaller, sizes[1])
    home.back_up_to(other, "--min-age 0")
    volumes.wait_safe(home)
    assert count_uploads(cloud) == uploads + len(sizes)
    assert all(f"{HOME}.backups" in image["stores"] for image in volumes.backups(home))
    assert cloud.ceph.rbd("ls", "images") == in_ceph
    assert volumes.everything(home.operator) == before

    assert other.run(f"restore --from {HOME} --force")["db"]["result"] == "restored"
    restored = {volume["metadata"]["zonegw_restored_from"]: volume for volume in volumes.listed(other)}
    for volume, offset in ((larger, 1024), (smaller, 0)):  # running guests write to their boot disk's second sector
        assert restored[volume]["size"] == 2
        devices = device(home, volume, offset), device(other, restored[volume]["id"], offset)
        machine.run("qemu-img", "compare", "--image-opts", *devices)


class Truncator(Balancer):
    """Drops the first chunk of `server.truncations` uploads, like retries that all begin at the same offset."""

    def handle(self):
        with (
            suppress(OSError),
            socket.create_connection(self.server.gateway) as gateway,
            self.request.makefile("rb") as client,
        ):
            threading.Thread(target=self.respond, args=[gateway], daemon=True).start()
            while received := client.peek():
                if received.startswith(b"PUT /v2/images/") and self.server.truncations:
                    head = b"".join(iter(client.readline, b"\r\n"))
                    gateway.sendall(head + b"\r\n")
                    if b"chunked" in head and client.peek()[:1] != b"0":  # Nova's temporary image is empty
                        self.server.truncations -= 1
                        client.read(int(client.readline(), 16) + len(b"\r\n"))
                else:
                    gateway.sendall(client.read1())
            gateway.shutdown(socket.SHUT_RDWR)


@contextmanager
def truncating(cloud, count):
    links = cloud.cluster.links
    gateway = cloud.cluster.zones[HOME].url.removeprefix("http://")

    def lead_to(address):
        url = f"http://{links.control}/proxies/{links._prefix}{cloud.images_link(HOME)}"
        requests.post(url, json={"upstream": address}, timeout=60).raise_for_status()

    with socketserver.ThreadingTCPServer((HOST, 0), Truncator) as proxy, ExitStack() as stack:
        proxy.daemon_threads = True
        proxy.gateway = gateway.split(":")
        proxy.truncations = count
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        stack.callback(proxy.shutdown)
        lead_to(f"{HOST}:{proxy.server_address[1]}")
        stack.callback(lead_to, gateway)
        yield
        assert not proxy.truncations


def test_equally_truncated_uploads_are_not_taken_for_a_smaller_device(cloud):
    user, _ = tenants(cloud)
    user.build("db", imageRef="", block_device_mapping_v2=[disk(user.add_volume(IMAGE), boot_index=0)])
    with truncating(cloud, 3):  # the third upload is the measurement
        reason = user.run("backup", 1)["db"]["reason"]
    assert f"Cinder sent {GIB - MIB} bytes" in reason
    assert volumes.backups(user) == []
    with truncating(cloud, 2):
        user.run("backup")
    assert [(image["status"], image["size"]) for image in volumes.backups(user)] == [("active", GIB)]
