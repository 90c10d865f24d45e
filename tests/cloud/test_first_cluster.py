"""docs/guide/first-cluster.md from its first command to its last, with real Keystones, HAProxy and `openstack`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from ops.dev import setup
from ops.dev.keystone import ASK_S, PASSWORD, PROJECT, USER, keystone
from tests.harness.guide import Guide

pytestmark = pytest.mark.needs("curl", "haproxy", "openssl", "openstack")
AMS, FRA = "10.0.1.1", "10.0.2.1"


@pytest.mark.timeout(900)
@pytest.mark.release
def test_the_guide_leads_from_nothing_to_zones_that_work_when_cut_off(tmp_path: Path) -> None:
    with (
        keystone(tmp_path / "ams", region="ams") as of_ams,
        keystone(tmp_path / "fra", region="fra") as of_fra,
        Guide(tmp_path) as guide,
    ):
        # What the page expects of its reader.
        manage = f"{setup.OPENSTACK.command('keystone-manage')} --config-file {of_fra.directory}/keystone.conf"
        guide.values |= {"PASSWORD": "chosen", "keystone-manage": manage}
        for zone, server in (("ams", of_ams), ("fra", of_fra)):
            guide.values[f"https://keystone.{zone}.example:5000/v3"] = server.auth_url
            guide.path(f"/root/{zone}-openrc").write_text(
                f"export OS_AUTH_URL={server.auth_url} OS_USERNAME={USER} OS_PASSWORD={PASSWORD} OS_REGION_NAME={zone} "
                f"OS_PROJECT_NAME={PROJECT} OS_USER_DOMAIN_NAME=Default OS_PROJECT_DOMAIN_NAME=Default"
            )
        guide.sh("mkdir -p /etc/ssl/certs; touch /etc/ssl/certs/ca-certificates.crt")
        guide.carried |= {"TOKEN": r"--join (\S+)", "DEMO_ID": r"(?m)^([0-9a-f]{32})$"}
        guide.patient.append("^raftreg (status|level raise)|image save --file copy")

        guide.run("first-cluster.md", "1. Install", "2. Start the registry", "3. Prepare Keystone")
        guide.run("first-cluster.md", "4. Set up the gateways")
        for machine in (AMS, FRA):
            # The Keystones share their machine with all the rest, and with other tests.
            file = guide.path("/etc/zonegw/zonegw.toml", machine)
            file.write_text(file.read_text().replace("# wait_max_s = 5\n", f"wait_max_s = {ASK_S}\n"))
        guide.run("first-cluster.md", "5. Start the gateways and HAProxy")
        guide.run("first-cluster.md", "6. Upload in one zone, download in the other")

        # A start that fails ends the test, and no process is started twice.
        assert [process.running for process in guide.processes.values()] == [True] * 7
        print(f"{len(guide.commands)} commands on 5 machines, {len(guide.not_run)} of them apt; 0 failed starts")
        assert guide.path("/root/copy.raw").stat().st_size == 10 << 20
        (image,) = json.loads(guide.sh("raftreg image list --json"))["images"]
        assert (image["home_zone"], image["owner"]) == ("ams", guide.real("DEMO_ID"))
        assert image["uuid"] in guide.sh("zonegw cache list", on=FRA)
        for machine in (AMS, FRA):
            assert json.loads(guide.sh("zonegw status --json", on=machine))["errors"] == {}

        # Behind the proxy the gateway knows the client's URL.
        curl = f"curl -s --cacert images.crt https://{AMS}:9292"
        assert guide.real(f'"https://{AMS}:9292/v2') in guide.sh(f"{curl}/versions")

        # The role from the page lets the gateway find the owner of a copy that its Keystone lacks.
        guide.sh("raftreg rule set backups --tag backup --to fra; . ./ams-openrc")
        guide.sh("openstack --os-cacert trusted.crt image create --tag backup --file first.raw of-admin")
        guide.until(f"zonegw status --json | grep '{of_ams.project_id} (1): its Keystone has no project'", on=FRA)

        guide.sh("openstack $ALICE image create --file images.crt far; . ./fra-openrc")
        guide.until("openstack $ALICE image show far -f value -c status | grep active")
        of_ams.stop()
        for machine, unit in ((AMS, "zonegw"), *((f"10.0.0.{n}", f"raftreg@{'abc'[n - 1]}") for n in (1, 2, 3))):
            guide.sh(f"systemctl stop {unit}", on=machine)
        # Each command logs in anew.
        assert guide.sh("openstack $ALICE image create --file first.raw offline -f value -c status").strip() == "active"
        # The check before a rebuild, in server-backups.md.
        for name, status in (("offline", 0), ("first", 0), ("far", 1)):
            guide.sh(f"openstack $ALICE image save --file /dev/null {name}", status=status)
