"""docs/guide/first-cluster.md from its first command to its last, with the real Keystone, HAProxy and `openstack`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from ops.dev.keystone import ASK_S, PASSWORD, PROJECT, USER, keystone
from tests.harness.guide import Guide

pytestmark = pytest.mark.needs("curl", "haproxy", "openssl", "openstack")
AMS, FRA = "10.0.1.1", "10.0.2.1"


@pytest.mark.timeout(900)
@pytest.mark.release
def test_the_guide_leads_from_nothing_to_an_image_in_the_other_zone(tmp_path: Path) -> None:
    with keystone(tmp_path, region="RegionOne") as users, Guide(tmp_path) as guide:
        # What the page expects of its reader.
        guide.values |= {"https://keystone.example:5000/v3": users.auth_url, "PASSWORD": "of-glance"}
        guide.sh(
            f"export OS_AUTH_URL=https://keystone.example:5000/v3 OS_USERNAME={USER} OS_PASSWORD={PASSWORD} "
            f"OS_PROJECT_NAME={PROJECT} OS_USER_DOMAIN_NAME=Default OS_PROJECT_DOMAIN_NAME=Default"
        )
        guide.sh("mkdir -p /etc/ssl/certs; touch /etc/ssl/certs/ca-certificates.crt")
        guide.carried["TOKEN"] = r"--join (\S+)"
        guide.patient.append("^raftreg (status|level raise)")

        guide.run("first-cluster.md", "1. Install", "2. Start the registry", "3. Prepare Keystone")
        guide.run("first-cluster.md", "4. Set up the gateways")
        for machine in (AMS, FRA):
            # This Keystone shares its machine with all the rest, and with other tests.
            file = guide.path("/etc/zonegw/zonegw.toml", machine)
            file.write_text(file.read_text().replace("# wait_max_s = 5\n", f"wait_max_s = {ASK_S}\n"))
        guide.run("first-cluster.md", "5. Start the gateways and HAProxy")
        guide.run("first-cluster.md", "6. Upload in one zone, download in the other")

        # A start that fails ends the test, and no process is started twice.
        assert [process.running for process in guide.processes.values()] == [True] * 7
        print(f"{len(guide.commands)} commands on 5 machines, {len(guide.not_run)} of them apt; 0 failed starts")
        assert guide.path("/root/copy.raw").stat().st_size == 10 << 20
        (image,) = json.loads(guide.sh("raftreg image list --json"))["images"]
        assert image["home_zone"] == "ams"
        assert image["uuid"] in guide.sh("zonegw cache list", on=FRA)
        for machine in (AMS, FRA):
            assert json.loads(guide.sh("zonegw status --json", on=machine))["errors"] == {}

        # Behind the proxy the gateway knows the client's URL.
        curl = f"curl -s --cacert images.crt https://{AMS}:9292"
        assert guide.real(f'"https://{AMS}:9292/v2') in guide.sh(f"{curl}/versions")
