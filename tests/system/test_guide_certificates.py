"""The commands of docs/guide/certificates.md do what the page says."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from chaos.cluster.processes import wait_until
from tests.harness.first_cluster import small_cluster
from tests.harness.guide import Guide

FRA, CLIENT = "10.0.2.1", "10.0.0.8"


@pytest.mark.release
@pytest.mark.timeout(600)  # it starts Python two dozen times
@pytest.mark.needs("curl", "jq")
def test_the_page_issues_renews_revokes_and_extends(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        small_cluster(guide, zones=("fra",))
        guide.run("certificates.md", "Issue")
        assert "monitor,read" in guide.run("certificates.md", "See who has access")
        guide.run("certificates.md", "Narrow a client's access")
        assert "monitor,read" not in guide.sh("raftreg certificate list")
        issued = guide.path("/etc/inventory/cert.pem", CLIENT).read_bytes()
        # Certificates end at whole seconds, and a renewal must end later.
        assert wait_until(lambda: time.time() > guide.path("/etc/inventory/cert.pem", CLIENT).stat().st_mtime + 1, 30)
        operator = guide.path("/etc/raftreg/clients/operator/tls/cert.pem", "10.0.0.1")
        issued_to_operator = operator.read_bytes()
        guide.run("certificates.md", "Renew")
        assert operator.read_bytes() != issued_to_operator
        assert guide.path("/etc/inventory/cert.pem", CLIENT).read_bytes() != issued

        guide.sh("scp -r 10.0.2.1:/etc/zonegw/tls /root/stolen")
        assert "the gateway's session is fenced" in guide.run("certificates.md", "Revoke a stolen certificate")
        assert "was revoked on" in guide.sh("raftreg image list --tls /root/stolen", status=1)
        guide.until("raftreg zone list | grep fra-1")
        guide.until("zonegw status | grep online", on=FRA)
        guide.sh("zonegw parked retry --all", on=FRA)

        guide.sh("raftreg certificate revoke operator operator --yes")
        assert "was revoked on" in guide.sh("raftreg certificate list", status=1)
        assert "was revoked" in guide.sh("raftreg certificate add /etc/raftreg --operator", status=1)
        guide.sh("raftreg certificate add /etc/raftreg --operator --replace")
        guide.run("certificates.md", "Extend the authority")
        guide.until("grep 'the new certificate' /var/log/raftreg*")
        assert "operator" in guide.sh("raftreg certificate list")


@pytest.mark.slow
def test_the_certificates_of_declared_members_are_made_once(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        guide.run("declared.md")
        listing = "cat keys/ca.key keys/a/tls/key.pem keys/gateways/ams-1/{tls/key.pem,group/ca.key}"
        before = guide.sh(listing)
        guide.run("declared.md")
        assert guide.sh(listing) == before
        assert guide.sh("grep -h ^declared keys/*/raftreg.toml; find keys -name data.mdb") == "declared = true\n" * 3
