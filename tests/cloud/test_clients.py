"""The clients by clouds.yaml alone: they find the zone in Keystone's catalogue."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ops.dev import setup
from ops.dev.keystone import PASSWORD, REGION
from tests.harness import network
from tests.harness.clients.cloud import Cloud
from tests.harness.clients.driving import Commands, Libraries, Library, Shell
from tests.harness.clients.zone import DATA, soon, unique_name

pytestmark = pytest.mark.needs("openstack")

FORMATS = ("--disk-format", "raw", "--container-format", "bare")


@pytest.fixture(scope="module")
def home(cloud: Cloud, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A home directory whose clouds.yaml has alice, bob, and an application credential of alice."""
    with network.installing_packages():
        setup.prepare(setup.CLIENTS)
    home = tmp_path_factory.mktemp("home")
    config = home / ".config" / "openstack" / "clouds.yaml"
    config.parent.mkdir(parents=True)
    clouds: dict[str, dict[str, Any]] = {
        "alice": {"auth": password_of(cloud, "alice", "demo")},
        "bob": {"auth": password_of(cloud, "bob", "other")},
        "credential": {"auth_type": "v3applicationcredential", "auth": credential_of(cloud, "alice", "demo")},
    }
    for row in clouds.values():
        row["region_name"] = REGION
    # JSON is YAML.
    config.write_text(json.dumps({"clouds": clouds}))
    return home


def password_of(cloud: Cloud, user: str, project: str) -> dict[str, str]:
    return {
        "auth_url": cloud.keystone.auth_url, "username": user, "password": PASSWORD, "project_name": project,
        "user_domain_name": "Default", "project_domain_name": "Default",
    }  # fmt: skip


def credential_of(cloud: Cloud, user: str, project: str) -> dict[str, str]:
    token, described = cloud.keystone.log_in(user, PASSWORD, project)
    path = f"users/{described['user']['id']}/application_credentials"
    made = cloud.keystone.ask("POST", path, {"application_credential": {"name": "backups"}}, X_Auth_Token=token)
    credential = made["application_credential"]
    return {
        "auth_url": cloud.keystone.auth_url, "application_credential_id": credential["id"],
        "application_credential_secret": credential["secret"],
    }  # fmt: skip


@pytest.fixture(scope="module")
def shell(home: Path) -> Iterator[Shell]:
    shell = Shell(home)
    yield shell
    shell.close()


@pytest.fixture(scope="module")
def libraries(home: Path) -> Iterator[Libraries]:
    libraries = Libraries(home)
    yield libraries
    libraries.close()


def openstack(shell: Shell, name: str) -> Commands:
    return Commands(shell, "openstack", ("--os-cloud", name))


@pytest.fixture
def data(tmp_path: Path) -> Path:
    file = tmp_path / "image data"
    file.write_bytes(DATA)
    return file


@pytest.mark.parametrize("name", ["alice", "credential"])
def test_openstack_needs_only_the_name_of_a_cloud(shell: Shell, data: Path, tmp_path: Path, name: str) -> None:
    alice, bob = openstack(shell, name), openstack(shell, "bob")
    made = alice("image", "create", unique_name("by name"), *FORMATS, "--file", str(data), "-f", "json").json
    assert alice("image", "show", made["id"], "-f", "json").json["status"] == "active"
    alice("image", "save", made["id"], "--file", str(tmp_path / "saved"))
    assert (tmp_path / "saved").read_bytes() == DATA
    assert made["id"] in bob.refused("image", "show", made["id"])
    alice("image", "delete", made["id"])


def test_glance_needs_only_the_login(cloud: Cloud, shell: Shell, data: Path) -> None:
    login = {f"OS_{name.upper()}": value for name, value in password_of(cloud, "alice", "demo").items()}
    glance = Commands(shell, "glance", (), login | {"OS_REGION_NAME": REGION})
    made = glance("image-create", "--name", unique_name("glance"), *FORMATS, "--file", str(data)).properties
    assert made["status"] == "active"
    assert made["id"] in [row["ID"] for row in glance("image-list").rows]


@pytest.mark.release
def test_a_connection_outlives_revoked_and_expired_tokens(cloud: Cloud, libraries: Libraries) -> None:
    sdk = libraries.cloud("alice")
    name = unique_name("lasting")
    image: dict[str, Any] = sdk.image.create_image(name, allow_duplicates=True)
    lasting = sdk.session.get_token()
    # Only one token is short-lived: on a busy machine the others would end before Keystone has checked them.
    cloud.keystone.restart(token_life_s=10)
    try:
        sdk.session.invalidate()
        expiring = sdk.session.get_token()
    finally:
        cloud.keystone.restart()
    soon(lambda: not cloud.accepts(expiring), "the token has ended")
    assert cloud.accepts(lasting)
    assert sdk.image.get_image(image["id"])["name"] == name
    revoked = sdk.session.get_token()
    assert revoked != expiring
    cloud.keystone.revoke(revoked)
    soon(lambda: not cloud.accepts(revoked), "the revoked token is refused")
    assert sdk.image.get_image(image["id"])["name"] == name
    assert sdk.session.get_token() != revoked


@pytest.mark.release
def test_a_connection_goes_on_without_keystone(cloud: Cloud, libraries: Libraries, data: Path) -> None:
    sdk: Library = libraries.cloud("bob")
    list_before = sdk.image.images()
    cloud.keystone.stop()
    try:
        made = sdk.image.create_image(
            unique_name("offline"),
            filename=str(data),
            allow_duplicates=True,
            disk_format="raw",
            container_format="bare",
        )
        assert sdk.image.get_image(made["id"])["status"] == "active"
        assert len(sdk.image.images()) == len(list_before) + 1
    finally:
        cloud.keystone.serve()
