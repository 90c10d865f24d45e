"""docs/guide/first-cluster.md from its first command to its last, with real Keystones and `openstack`, over TLS."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.harness.first_cluster import guided_cluster

pytestmark = pytest.mark.needs("curl", "openstack")
AMS, FRA = "10.0.1.1", "10.0.2.1"


@pytest.mark.timeout(900)
@pytest.mark.release
def test_the_guide_leads_from_nothing_to_zones_that_work_when_cut_off(tmp_path: Path) -> None:
    with guided_cluster(tmp_path) as (guide, keystones):
        of_ams = keystones["ams"]
        # A start that fails ends the test, and no process is started twice.
        assert [process.running for process in guide.processes.values()] == [True] * 5
        print(f"{len(guide.commands)} commands on 5 machines, {len(guide.not_run)} of them apt; 0 failed starts")
        assert guide.path("/root/copy.raw").stat().st_size == 10 << 20
        (image,) = json.loads(guide.sh("raftreg image list --json"))["images"]
        assert (image["home_zone"], image["owner"]) == ("ams", guide.real("DEMO_ID"))
        assert image["uuid"] in guide.sh("zonegw cache list", on=FRA)
        for machine in (AMS, FRA):
            assert json.loads(guide.sh("zonegw status --json", on=machine))["errors"] == {}

        curl = f"curl -sS --cacert ams-ca.pem https://{AMS}:9292"
        assert guide.real(f'"https://{AMS}:9292/v2') in guide.sh(f"{curl}/versions")
        assert "issuer" in guide.sh(f"curl -sS --cacert fra-ca.pem https://{AMS}:9292/versions", status=60)
        mistaken = f"openstack --os-auth-type admin_token --os-token x --os-endpoint http://{AMS}:9292/v2 image list"
        assert "Use https:// on this port" in guide.sh(f"env -i PATH=$PATH {mistaken}", status=1)

        # On a gateway, the commands need no CA file.
        guide.sh("scp 10.0.0.1:/root/ams-openrc .; . ./ams-openrc", on=AMS)
        assert "is a gateway" in guide.sh("zonegw glance verify", on=AMS, status=1)
        backup = "zonegw server backup --dry-run || true"
        assert "no endpoint of type compute" in guide.sh(backup, on=AMS)
        assert "CERTIFICATE_VERIFY_FAILED" in guide.sh(f". ./ams-openrc; {backup}")

        guide.run("tls.md")
        guide.sh(f"{curl}/versions", status=60)
        guide.sh(f"scp {AMS}:/etc/zonegw/tls/images-ca.pem ams-ca.pem; cat ams-ca.pem >>trusted.crt; {curl}/versions")

        # The role from the page lets the gateway find the owner of a copy that its Keystone lacks.
        guide.sh("raftreg rule set backups --tag backup --to fra; . ./ams-openrc")
        guide.sh("openstack --os-cacert trusted.crt image create --tag backup --file first.raw of-admin")
        guide.until(f"zonegw status --json | grep '{of_ams.project_id} (1): its Keystone has no project'", on=FRA)

        guide.sh("openstack $ALICE image create --file ams-ca.pem far; . ./fra-openrc")
        guide.until("openstack $ALICE image show far -f value -c status | grep active")
        of_ams.stop()
        for machine, unit in ((AMS, "zonegw"), *((f"10.0.0.{n}", f"raftreg@{'abc'[n - 1]}") for n in (1, 2, 3))):
            guide.sh(f"systemctl stop {unit}", on=machine)
        # Each command logs in anew.
        assert guide.sh("openstack $ALICE image create --file first.raw offline -f value -c status").strip() == "active"
        # The check before a rebuild, in server-backups.md.
        for name, status in (("offline", 0), ("first", 0), ("far", 1)):
            guide.sh(f"openstack $ALICE image save --file /dev/null {name}", status=status)
