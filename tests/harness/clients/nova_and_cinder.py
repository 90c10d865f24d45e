"""The code with which Nova and Cinder use images, and zones for it to call."""

from __future__ import annotations

import contextlib
from uuid import uuid4

import pytest

from chaos.cluster.ceph import bindings
from ops.dev import setup
from ops.dev.keystone import PASSWORD
from raftreg.service.settings import to_toml
from tests.harness.clients.driving import Driver, Library
from tests.harness.gateway import running
from tests.harness.guide import blocks_of
from tests.harness.registry import registry

ACCOUNT = """auth_type = password
auth_url = {auth_url}
username = {service}
password = {password}
project_name = service
user_domain_name = Default
project_domain_name = Default
"""
OF_THIS_SITE = """
[service_user]
{account}
[glance]
endpoint_override = {url}
{account}
[libvirt]
images_rbd_ceph_conf = {conf}
images_rbd_glance_store_name = {store}
images_rbd_glance_copy_poll_interval = 1
[ceph]
rbd_ceph_conf = {conf}
rbd_user = nova
"""


@pytest.fixture(scope="module")
def service(users, tmp_path_factory):
    """Yield a function that returns Nova's or Cinder's code for a zone, acting for alice.

    Call that code in a thread, because the gateways need the event loop.
    """
    home = tmp_path_factory.mktemp("rbd")
    drivers = {name: Driver("rbd_driver.py", home, setup.OPENSTACK) for name in ("nova", "cinder")}
    guide = dict(zip(drivers, (block.text for block in blocks_of("ceph.md") if block.language == "ini"), strict=True))

    def make(name, zone, ceph, store="ams.ceph"):
        token, token_body = users.log_in("alice", PASSWORD, "demo")
        zone.tokens["alice"] = token
        account = ACCOUNT.format(auth_url=users.auth_url, service=name, password=PASSWORD)
        site_config = OF_THIS_SITE.format(account=account, url=zone.url, conf=ceph.conf, store=store)
        (config := home / f"{uuid4()}.conf").write_text(f"{guide[name]}\n{site_config}")
        context = {
            "auth_token": token, "user_id": token_body["user"]["id"], "project_id": token_body["project"]["id"],
            "is_admin": False,
            "service_catalog": [{"type": "image", "name": "glance", "endpoints": [{"publicURL": zone.url}]}],
        }  # fmt: skip
        options = {"config": str(config), "context": context, "bindings": str(bindings(home))}
        return Library(drivers[name], name, options)

    yield make
    for driver in drivers.values():
        driver.close()


@pytest.fixture
async def cluster(tmp_path):
    async with registry(tmp_path) as cluster:
        yield cluster


@contextlib.asynccontextmanager
async def zone_with(store, name, cluster, users, directory, more=""):
    """Run a gateway of the zone `name` that uses this data store, and accepts the tokens of the Keystone `users`."""
    account = {"url": users.auth_url, "user": "zonegw", "project": "service", "password_file": str(users.password_file)}
    more = to_toml({"stores": [store], "auth": {"keystone": account | {"wait_max_s": 60}}, "policy": {}}) + more
    async with running(
        directory / name, zone=name, registry=cluster, methods=("tokens", "keystone"), more=more
    ) as zone:
        await zone.drained()
        yield zone


def boot(nova, image):
    """Let Nova clone a disk from the image, and return the disk's name."""
    nova.boot(disk := str(uuid4()), image["id"])
    return disk
