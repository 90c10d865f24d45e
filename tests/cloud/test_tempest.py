"""tempest's tests of the Images API against zones that accept Keystone's tokens.

All of them must pass but those named here. Those for several stores run in a cloud with two zones; the others expect
that an import without a choice reaches all stores, so they run in a cloud with one.
"""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

from chaos.cluster import environment
from ops.dev import setup
from ops.dev.keystone import PASSWORD, REGION, Keystone
from tests.harness.clients.cloud import Cloud, zones

pytestmark = [pytest.mark.needs("openstack"), pytest.mark.timeout(600)]

DRIVER = Path(__file__).with_name("tempest_driver.py")
RUN_MAX_S = 500
SEVERAL_STORES = ("MultiStoresImagesTest", "MultiStoresImportImagesTest", "ImportCopyImagesTest")
# tempest reserves accounts for each class of tests: (user, project, role). For "alt" it takes the first free one.
ACCOUNTS = (
    ("tempest-alt", "tempest-alt", "alt_member"), ("tempest-member", "tempest", "member"),
    ("tempest-reader", "tempest", "reader"), ("tempest-admin", "tempest-admin", "admin"),
)  # fmt: skip
# Some tests upload random bytes and call them a qcow2.
ANY_DATA = "[inspection]\nallow_mismatch = true"
CONFIG = """[DEFAULT]
log_file = {directory}/tempest.log
[oslo_concurrency]
lock_path = {directory}/locks
[auth]
use_dynamic_credentials = false
test_accounts_file = {directory}/accounts.yaml
[identity]
uri_v3 = {auth_url}
auth_version = v3
region = {region}
[image]
build_interval = 1
build_timeout = 60
http_image = {source}/image
http_qcow2_image = {source}/image
[image-feature-enabled]
image_format_enforcement = false
[service_available]
glance = true
nova = false
neutron = false
cinder = false
swift = false
"""
# Tests and classes of tempest that need not pass.
NOT_PASSED = {
    "ImageCachingTest": "of the cache API that Images API 2.14 replaced",
    "test_image_tasks_create": "switched off in tempest",
    "test_task_create_fake_image_location": "POST /v2/tasks is deprecated in Glance, and missing here",
    "ImageLocationsAdminTest": "show_multiple_locations is off, as in Glance",
    "ImageLocationsTest": "show_multiple_locations is off, as in Glance",
    "HashCalculationRemoteDeletionTest": "there is no store that refers to data of other web servers",
    "LocationImportTest": "there is no store that refers to data of other web servers",
    "MultistoreLocationImportTest": "there is no store that refers to data of other web servers",
    "test_image_glance_download_import": "between zones, copy-image does this",
    "test_remote_delete": "for several workers of one Glance",
    "test_remote_import": "for several workers of one Glance",
    "StoreWeightTest": "stores have no weights",
    "ImageDependencyTests": "needs a Nova with hypervisors",
    "ImagesFormatTest": "needs a Nova with hypervisors",
}


@pytest.fixture(scope="module")
def accounts(users: Keystone) -> str:
    """The accounts file. JSON is YAML."""
    for user, project, role in ACCOUNTS:
        users.add_user(user, project, role.removeprefix("alt_"))
    rows = [
        {"username": user, "password": PASSWORD, "project_name": project, "domain_name": "Default", "roles": [role]}
        for user, project, role in ACCOUNTS
    ]
    return json.dumps(rows)


def problems(users: Keystone, region: str, accounts: str, source: str, directory: Path, *words: str) -> list[str]:
    """Run the tests that the words choose, see the driver; those that should have passed, with the reason."""
    text = CONFIG.format(directory=directory, auth_url=users.auth_url, region=region, source=source)
    (directory / "tempest.conf").write_text(text)
    (directory / "accounts.yaml").write_text(accounts)
    done = subprocess.run(
        [setup.OPENSTACK.python, "-I", DRIVER, *words],
        env=environment.clean(os.environ) | {"TEMPEST_CONFIG_DIR": str(directory)},
        capture_output=True, text=True, timeout=RUN_MAX_S, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-4000:]
    *others, last = map(json.loads, done.stdout.splitlines())
    print(len(last["passed"]), "tests of tempest passed")
    assert last["passed"]
    return [
        f"{other['id']} {other['outcome']}: {other['reason']}"
        for other in others
        if not any(name in other["id"] for name in NOT_PASSED)
    ]


def test_one_store(
    users: Keystone, accounts: str, source: str, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    with zones(users, source, tmp_path_factory.mktemp("one"), "one", ANY_DATA):
        found = problems(users, "one", accounts, source, tmp_path, "--but", *SEVERAL_STORES)
    assert not found, "\n".join(found)


@pytest.mark.release
def test_several_stores(cloud: Cloud, accounts: str, source: str, tmp_path: Path) -> None:
    found = problems(cloud.keystone, REGION, accounts, source, tmp_path, *SEVERAL_STORES)
    assert not found, "\n".join(found)
