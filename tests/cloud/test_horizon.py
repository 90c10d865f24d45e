"""A real Horizon in Chromium, on a cloud that was set up with first-cluster.md and horizon.md alone."""

import contextlib
import json

import pytest

from ops.dev import browser
from tests.harness.first_cluster import CHOSEN_PASSWORD, GATEWAYS, guided_cluster
from tests.harness.horizon import ImagesPage, serve_horizon

pytestmark = [
    pytest.mark.needs("chromium", "curl", "horizon", "openstack"),
    pytest.mark.probes_ipv6,
    pytest.mark.release,
    pytest.mark.timeout(1800),
]
HORIZON = "10.0.1.3:8080"


@contextlib.asynccontextmanager
async def alice_in_horizon(guide, keystone, upload_mode):
    with serve_horizon(
        guide.directory / "horizon",
        guide.real(HORIZON),
        OPENSTACK_KEYSTONE_URL=keystone.auth_url,
        OPENSTACK_SSL_CACERT=guide.real("/root/ams-ca.pem"),
        HORIZON_IMAGES_UPLOAD_MODE=upload_mode,
    ):
        async with browser.chromium() as chromium:
            # As if the user had accepted the generated certificate.
            page = await chromium.new_page(ignore_https_errors=True)
            images = ImagesPage(page, guide.real(f"http://{HORIZON}"))
            await images.log_in("alice", CHOSEN_PASSWORD)
            yield images


def wait_for_same_data(guide, name):
    guide.until(f"openstack $ALICE image save --file {name}.raw {name} && cmp first.raw {name}.raw")


async def test_horizon_lists_uploads_edits_and_deletes_after_the_steps_of_the_guide(tmp_path):
    with guided_cluster(tmp_path) as (guide, keystones):
        origin = guide.real(f"http://{HORIZON}")
        guide.values["https://dashboard.example"] = origin
        guide.sh(". ./ams-openrc")
        disk = guide.path("/root/first.raw")

        async with alice_in_horizon(guide, keystones["ams"], "legacy") as images:
            assert await images.list_names() == ["first"]
            # Before each step of the page, the user meets the symptom that it describes.
            await images.choose("first", "Edit Image")
            assert "Unable to retrieve the namespaces" in await images.read_message()

            guide.run("horizon.md", "Load the metadata definitions")
            guide.until("openstack $ALICE image metadef namespace list | grep OS::Compute::LibvirtImage")
            assert "Success" in await images.upload("relayed", disk)
            wait_for_same_data(guide, "relayed")

        async with alice_in_horizon(guide, keystones["ams"], "direct") as images:
            assert "Error" in await images.upload("refused", disk)
            log = guide.processes[GATEWAYS["ams"], "zonegw"].log.read_text()
            assert f"CORS preflight refused: the origin '{origin}'" in log

            guide.run("horizon.md", "Allow uploads from Horizon")
            guide.until("openstack $ALICE image list")
            assert "Success" in await images.upload("direct", disk)
            wait_for_same_data(guide, "direct")

            await images.open_editor("direct")
            await images.enter_name("edited")
            await images.add_defined_property("Kernel Command Line", "os_command_line", "console=ttyS0")
            guide.sh("raftreg rule set all --from ams --to fra")
            guide.until("openstack $ALICE image show direct -f json | grep ams,fra")
            assert "Success" in await images.submit("Update Image")
            properties = json.loads(guide.sh("openstack $ALICE image show edited -f json"))["properties"]
            assert properties["os_command_line"] == "console=ttyS0"
            assert properties["stores"] == "ams,fra"

            for name in ("refused", "relayed"):
                await images.choose(name, "Delete Image")
                assert "Success" in await images.submit("Delete Image")
            assert await images.list_names() == ["edited", "first"]
