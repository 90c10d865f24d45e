"""A signed image is used in a partitioned zone with a Barbican of its own, by a Nova and a Cinder that verify it."""

import shutil

import pytest

from ops.cloud import machine
from ops.cloud.cloud import HOME, OTHER, Plan
from ops.cloud.user import CloudError, User, until
from ops.dev import setup
from raftreg.service.settings import to_toml
from tests.harness.guide import blocks_of
from tests.harness.nova.marks import MARKS
from tests.harness.signing import Signer
from zonegw.records import CERTIFICATE_PROPERTY

pytestmark = [*MARKS, pytest.mark.release, pytest.mark.needs("openssl")]


@pytest.fixture(scope="module")
def plan():
    return Plan(barbicans=True, volumes=True, networks=False, nova={"glance": {"verify_glance_signatures": True}})


class Guide:
    """Runs the commands of the guide as `user`, in the cloud's directory."""

    def __init__(self, user):
        self._directory = user.cloud.base
        path = f"{setup.CLIENTS.python.parent}:{machine.variables()['PATH']}"
        self._env = user.variables() | {"PATH": path, "OS_CLOUD": f"{user.zone}-{user.name}"}

    def run(self, page, heading, certificate=""):
        (block,) = (block for block in blocks_of(page) if block.headings[-1] == heading)
        script = block.text.replace("CERTIFICATE", certificate)
        return machine.run("sh", "-ec", f'cd "$0"\n{script}', self._directory, env=self._env)


def store_certificate(user):
    return Guide(user).run("signatures.md", "Store the certificate").strip().rpartition("/")[2]


def map_certificate(cloud, zone, local, shared):
    (gateway,) = cloud.gateways(zone)
    with (cloud.cluster.wiring.gateway_dir(gateway) / "zonegw.toml").open("a") as file:
        file.write(to_toml({"key_manager": {"certificates": {local: shared}}}))
    cloud.cluster.stop_process(gateway)
    cloud.cluster.start_and_wait(gateway, timeout_s=machine.WAIT_MAX_S)


def test_a_signed_image_boots_and_becomes_a_volume_in_the_partitioned_second_zone(cloud, alice):
    remote = User(cloud, OTHER)
    disk = shutil.copy(cloud.base / "guest.qcow2", cloud.base / "disk.qcow2")
    cloud.raftreg(f"rule set signed --property img_signature_key_type=RSA-PSS --from {HOME} --to {OTHER}")
    Guide(alice).run("signatures.md", "Sign an image")
    shared = store_certificate(alice)
    local = store_certificate(remote)
    Guide(alice).run("signatures.md", "Upload the image", certificate=shared)

    forged = Signer().properties(disk.read_bytes(), shared)
    options = " ".join(f"--property {name}={value}" for name, value in forged.items())
    create = f"image create --disk-format qcow2 --file {disk}"
    assert "Signature verification failed" in alice.refusal(f"{create} {options} refused")
    alice.openstack(f"{create} forged")
    alice.openstack(f"image set {options} forged")
    for name in ("signed", "forged"):
        remote.wait_for_copy(name)
    with pytest.raises(CloudError, match="Certificate not found"):
        remote.boot("unmapped", "signed")

    map_certificate(cloud, OTHER, local, shared)
    cloud.cut(OTHER)
    cloud.barbicans[HOME].process.kill()
    cloud.wait_state(OTHER, "degraded")
    remote.boot("verified", "signed")
    volume = remote.cinder(f"volumes/{remote.add_volume('signed')}")["volume"]
    assert volume["volume_image_metadata"]["signature_verified"] == "True"
    with pytest.raises(CloudError, match="forged is ERROR"):
        remote.boot("forged", "forged")
    with pytest.raises(CloudError, match="could not create"):
        remote.add_volume("forged")

    # Nova and Cinder pass the image's properties on to new images, but not its signature.
    assert CERTIFICATE_PROPERTY not in remote.back_up("verified", "backup")
    remote.cinder(f"volumes/{volume['id']}/action", {"os-volume_upload_image": {"image_name": "uploaded"}})
    until("Cinder's upload", lambda: remote.image("uploaded").get("status") == "active")
    assert CERTIFICATE_PROPERTY not in remote.image("uploaded")
    assert alice.image("signed")[CERTIFICATE_PROPERTY] == shared
