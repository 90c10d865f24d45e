"""The code with which Nova and Cinder use images, with the token and the catalogue of a user's request.

Both send a service token beside the user's, so that work that lasts longer than the user's token can finish.
"""

from __future__ import annotations

import contextlib
import json
import os
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest

from ops.dev import setup
from ops.dev.keystone import PASSWORD, REGION
from tests.harness.clients.cloud import Cloud
from tests.harness.clients.driving import Libraries, Library, Refused
from tests.harness.clients.nova_and_cinder import ACCOUNT
from tests.harness.clients.zone import DATA, soon, unique_name

pytestmark = pytest.mark.needs("openstack")

RAW = {"disk_format": "raw", "container_format": "bare"}
CONFIG = """[DEFAULT]
log_dir = {directory}
{options}
[glance]
region_name = {region}
{account}
[service_user]
send_service_user_token = true
{account}
"""
# Nova has no such option.
OF_CINDER = "glance_catalog_info = image:glance:publicURL"


class Services:
    """The image code of each service, in a process of its own."""

    def __init__(self, cloud: Cloud, directory: Path) -> None:
        self._cloud, self._directory = cloud, directory
        self._processes: dict[str, Libraries] = {}

    def __call__(self, service: str, user: str = "alice", project: str = "demo") -> Library:
        """It for a new request of this user."""
        home = self._directory / service
        if service not in self._processes:
            home.mkdir()
            account = ACCOUNT.format(auth_url=self._cloud.keystone.auth_url, service=service, password=PASSWORD)
            options = OF_CINDER if service == "cinder" else ""
            text = CONFIG.format(directory=home, options=options, region=REGION, account=account)
            (home / "config").write_text(text)
            self._processes[service] = Libraries(home, setup.OPENSTACK)
        return self._processes[service].service(service, home / "config", request(self._cloud, user, project))

    def close(self) -> None:
        for process in self._processes.values():
            process.close()


@pytest.fixture(scope="module")
def services(cloud: Cloud, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Services]:
    services = Services(cloud, tmp_path_factory.mktemp("services"))
    yield services
    services.close()


def request(cloud: Cloud, user: str, project: str) -> dict[str, Any]:
    """What a service knows about the request of a user."""
    token, described = cloud.keystone.log_in(user, PASSWORD, project)
    urls = {f"{interface}URL": cloud.url for interface in ("public", "internal")}
    return {
        "auth_token": token, "user_id": described["user"]["id"], "project_id": described["project"]["id"],
        "is_admin": False,
        "service_catalog": [{"type": "image", "name": "glance", "endpoints": [{"region": REGION} | urls]}],
    }  # fmt: skip


@pytest.fixture
def nova(services: Services) -> Library:
    return services("nova")


@pytest.fixture
def cinder(services: Services) -> Library:
    return services("cinder")


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A file with the data of a disk."""
    file = tmp_path / "disk"
    file.write_bytes(DATA)
    return file


def snapshot(nova: Library, data: Path, **properties: str) -> str:
    """Snapshot an instance as Nova does: its API creates the image, its compute service adds the data."""
    made = nova.create({"name": unique_name("snapshot"), "is_public": False, "properties": properties})
    assert made["status"] == "queued"
    # Nova sends the formats together with the data.
    nova.update(made["id"], {"name": made["name"], "status": "active", **RAW, "properties": properties}, data)
    image: str = made["id"]
    return image


def boot(nova: Library, image: str, directory: Path) -> None:
    """Boot an instance: read the image and write its data to the disk of a hypervisor."""
    assert nova.get(image)["status"] == "active"
    disk = directory / unique_name("instance")
    nova.download(image, dest_path=str(disk))
    assert disk.read_bytes() == DATA


def test_nova_boots_an_instance_and_snapshots_it(nova: Library, data: Path, tmp_path: Path) -> None:
    base = nova.create(
        {"name": unique_name("base"), "is_public": False, "properties": {"hw_disk_bus": "virtio"}, **RAW}, data
    )
    boot(nova, base["id"], tmp_path)
    instance = str(uuid.uuid4())
    made = snapshot(nova, data, image_type="snapshot", instance_uuid=instance, base_image_ref=base["id"])
    boot(nova, made, tmp_path)
    shown = nova.get(made)
    assert (shown["size"], shown["disk_format"], shown["is_public"]) == (len(DATA), "raw", False)
    assert shown["properties"]["instance_uuid"] == instance
    assert [image["id"] for image in nova.get_all(filters={"property-instance_uuid": instance})] == [made]


def test_nova_deletes_the_oldest_backups(nova: Library, data: Path) -> None:
    instance = str(uuid.uuid4())
    backups = [
        snapshot(nova, data, image_type="backup", backup_type=kind, instance_uuid=instance)
        for kind in ("daily", "weekly", "daily", "daily")
    ]

    def listed(kind: str) -> list[str]:
        filters = {"image_type": "backup", "backup_type": kind, "instance_uuid": instance}
        wanted = {f"property-{name}": value for name, value in filters.items()}
        return [image["id"] for image in nova.get_all(filters=wanted, sort_key="created_at", sort_dir="desc")]

    assert listed("daily") == [backups[3], backups[2], backups[0]]
    nova.delete(listed("daily").pop())
    assert (listed("daily"), listed("weekly")) == ([backups[3], backups[2]], [backups[1]])
    with pytest.raises(Refused, match="ImageNotFound"):
        nova.get(backups[0])


def test_nova_has_an_image_copied_to_another_store(cloud: Cloud, services: Services, data: Path) -> None:
    nova = services("nova", "admin", "admin")
    image = nova.create({"name": unique_name("copied"), "is_public": False, "properties": {}, **RAW}, data)["id"]
    nova.copy_image_to_store(image, "ams")

    def copied() -> bool:
        shown = nova.get(image, include_locations=True)
        assert "ams" not in (shown.get("os_glance_failed_import") or "")
        return "ams" not in (shown.get("os_glance_importing_to_stores") or "") and "ams" in shown["stores"]

    soon(copied, "the image is in ams")


def test_cinder_makes_a_volume_from_an_image_and_an_image_from_a_volume(cinder: Library, data: Path) -> None:
    properties = {"cinder_encryption_key_id": str(uuid.uuid4()), "signature_verified": "False"}
    made = cinder.create({"name": unique_name("volume"), "visibility": "private", "properties": properties, **RAW})
    image = made["id"]
    cinder.update(image, {}, data, store_id=REGION)
    shown = cinder.show(image)
    assert (shown["status"], shown["size"]) == ("active", len(DATA))
    assert shown["cinder_encryption_key_id"] == properties["cinder_encryption_key_id"]
    # A driver that can't clone from the location of the data downloads them.
    direct_url, locations = cinder.get_location(image)
    assert direct_url is None
    assert len(locations) == 1
    assert cinder.download(image) == DATA
    assert REGION in [store["id"] for store in cinder.get_stores()["stores"]]
    cinder.delete(image)
    with pytest.raises(Refused, match="ImageNotFound"):
        cinder.show(image)


@pytest.mark.parametrize("service", ["nova", "cinder"])
def test_the_retry_of_a_service_after_a_restart_of_the_gateway_is_refused(cloud, services, service, tmp_path):
    """Both go on where they were in the file. A pipe holds them in the middle of it."""
    library, gateway = services(service), f"{REGION}-1"
    image = library.create({"name": unique_name("broken"), "properties": {}, **RAW})["id"]
    os.mkfifo(disk := tmp_path / "disk")
    with ThreadPoolExecutor() as threads:
        uploading = threads.submit(library.update, image, {}, disk)
        with contextlib.suppress(BrokenPipeError), disk.open("wb") as pipe:
            pipe.write(os.urandom(3 << 20))
            soon(lambda: status_of(cloud, image) == "saving", "the upload has begun")
            cloud.cluster.kill(gateway)
            cloud.cluster.start_and_wait(gateway)
            pipe.write(os.urandom(5 << 20))
        with pytest.raises(Refused, match="a truncated retry"):
            uploading.result()
    assert status_of(cloud, image) == "queued"


def status_of(cloud, image):
    token = request(cloud, "alice", "demo")["auth_token"]
    with urlopen(Request(f"{cloud.url}/v2/images/{image}", headers={"X-Auth-Token": token}), timeout=30) as answer:
        return json.load(answer)["status"]


def test_nova_makes_the_empty_snapshot_of_a_volume_backed_server(nova):
    properties = {"image_type": "snapshot", "block_device_mapping": [{"boot_index": 0}], "bdm_v2": True}
    made = nova.create({"name": unique_name("volumes"), "size": 0, "min_disk": 1, "properties": properties})
    assert (made["status"], made["size"]) == ("active", 0)


@pytest.mark.release
def test_a_snapshot_finishes_after_the_token_of_its_user_has_ended(
    cloud: Cloud, services: Services, data: Path
) -> None:
    cloud.keystone.restart(token_life_s=10)
    try:
        nova = services("nova")
    finally:
        cloud.keystone.restart()
    made = nova.create({"name": unique_name("long"), "is_public": False, "properties": {}, **RAW})
    token = nova.options["context"]["auth_token"]
    soon(lambda: not cloud.accepts(token), "the token has ended")
    assert nova.update(made["id"], {}, data)["status"] == "active"


def test_instances_boot_and_are_snapshotted_without_keystone(
    cloud: Cloud, nova: Library, data: Path, tmp_path: Path
) -> None:
    base = nova.create({"name": unique_name("base"), "is_public": False, "properties": {}, **RAW}, data)["id"]
    cloud.keystone.stop()
    try:
        boot(nova, base, tmp_path)
        boot(nova, snapshot(nova, data, image_type="snapshot"), tmp_path)
    finally:
        cloud.keystone.serve()
