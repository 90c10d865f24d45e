"""The commands of ops/guide/certificates.md do what the page says."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from chaos.cluster.processes import wait_until
from tests.harness.guide import Guide
from zonegw.config import gateway as gateway_config

FRA, CLIENT = "10.0.2.1", "10.0.0.8"
STATUS = "zonegw status --config /etc/zonegw/zonegw.toml --json"


@pytest.mark.slow
def test_the_page_issues_renews_revokes_and_extends(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        guide.sh("raftreg init /etc/raftreg --peer a=10.0.0.1:9590,10.0.0.1:9591 --gateway fra-1=fra")
        guide.sh(f"cp -r /etc/raftreg/a /var/lib/raftreg/; scp -r /etc/raftreg/gateways/fra-1/tls {FRA}:/etc/zonegw/")
        guide.sh("systemctl start raftreg@a")
        guide.until("raftreg level raise --config /etc/raftreg")
        settings = gateway_config.render(
            zone="fra", gateway="fra-1", data_dir="/var/lib/zonegw", listen=f"{FRA}:9292", tokens_file="tokens.json",
            endpoints=["https://10.0.0.1:9591"], tls={name: f"tls/{name}.pem" for name in ("ca", "cert", "key")},
        )  # fmt: skip
        guide.path("/etc/zonegw/zonegw.toml", FRA).write_text(guide.real(settings, FRA))
        guide.sh("zonegw token create --user u --project p --role member --config /etc/zonegw/zonegw.toml", on=FRA)
        guide.sh("systemctl start zonegw", on=FRA)
        guide.until(f"{STATUS} | grep online", on=FRA)

        guide.run("certificates.md", "Issue")
        issued = guide.path("/etc/inventory/cert.pem", CLIENT).read_bytes()
        # Certificates end at whole seconds, and a renewal must end later.
        assert wait_until(lambda: time.time() > guide.path("/etc/inventory/cert.pem", CLIENT).stat().st_mtime + 1, 30)
        guide.run("certificates.md", "Renew")
        assert guide.path("/etc/inventory/cert.pem", CLIENT).read_bytes() != issued

        guide.sh("cp -r /etc/raftreg/gateways/fra-1/tls /root/stolen")
        assert "its session is fenced" in guide.run("certificates.md", "Revoke a stolen certificate")
        assert "was revoked on" in guide.sh("raftreg image list --tls /root/stolen", status=1)
        guide.until("raftreg zone list | grep fra-1")
        guide.until(f"{STATUS} | grep online", on=FRA)
        guide.sh("zonegw parked retry --all --config /etc/zonegw/zonegw.toml", on=FRA)

        guide.sh("raftreg certificate revoke operator operator")
        assert "was revoked on" in guide.sh("raftreg certificate list", status=1)
        guide.sh("raftreg certificate add /etc/raftreg --operator --replace")
        guide.run("certificates.md", "Extend the authority")
        guide.until("grep 'the new certificate' /var/log/raftreg*")
        assert "operator" in guide.sh("raftreg certificate list")
