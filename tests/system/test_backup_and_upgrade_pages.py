"""The pages on installation, upgrades and backups. `make soak ARGS=first-hour` runs them with apt and systemd."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.first_cluster import GATEWAYS, small_cluster
from tests.harness.guide import Guide

AMS = GATEWAYS["ams"]


@pytest.mark.timeout(600)
@pytest.mark.needs("curl", "jq")
@pytest.mark.release
def test_the_drill_restores_a_copy_and_the_restore_brings_back_what_a_zone_wrote_later(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        assert "raftreg " in guide.run("install.md")
        small_cluster(guide, peers="abc", zones=("ams",))
        guide.sh("mkdir /var/backups/raftreg")  # as the package does
        guide.carried["ORIGIN"] = r"--after (\S+)"
        guide.patient += [r"^raftreg (status|verify|image list)"]
        assert "is in force" in guide.run("upgrade.md")

        guide.sh("raftreg image create --name in-the-backup")
        guide.run("backup.md", "Make backups")
        guide.sh("raftreg image create --name only-in-the-registry")
        creating = f"curl -sf -H \"X-Auth-Token: $TOKEN\" -H 'Content-Type: application/json' {AMS}:9292/v2/images"
        guide.sh(f"""{creating} -d '{{"name": "from-the-zone"}}'""", on=AMS)
        guide.until("raftreg image list | grep from-the-zone")
        guide.run("backup.md", "Back up a gateway")
        assert "zonegw/tls/key.pem" in guide.sh("tar -tf /var/backups/zonegw/configuration.tar.gz", on=AMS)

        restored = guide.run("backup.md", "Test a restore")
        assert "in-the-backup" in restored
        assert "only-in-the-registry" not in restored
        assert "epoch 1," in guide.sh("raftreg status")
        assert "only-in-the-registry" in guide.sh("raftreg image list")

        guide.run("backup.md", "Restore the registry")
        guide.until("raftreg image list | grep from-the-zone")
        listed = guide.sh("raftreg image list")
        assert "in-the-backup" in listed
        assert "only-in-the-registry" not in listed
        guide.sh("systemctl stop raftreg@a")
        guide.until("raftreg image create --name at-the-two-other-voters")
