"""`raftreg certificate add`: further gateways and clients of a cluster that runs already."""

from __future__ import annotations

import asyncio
import datetime
from pathlib import Path

import pytest

from raftreg import config
from raftreg.client.client import Client
from raftreg.config import TlsFiles
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject, certificate_pem
from tests.harness.certificates import certificate
from tests.harness.cli.processes import peer_arguments, raftreg, serving
from tests.harness.serving_peers import wait_until_ready


@pytest.mark.slow
def test_a_running_registry_accepts_a_certificate_that_was_added(directory: Path) -> None:
    raftreg("init", directory, *peer_arguments("a"))
    with serving(directory / "a"):
        wait_until_ready(directory, "a")
        options = ["--gateway", "fra-1=fra", "--client", "backup", "--access", "read"]
        assert raftreg("certificate", "add", directory, *options).splitlines()[::2] == [
            f"certificate and key are in {directory}/{place}/tls" for place in ("gateways/fra-1", "clients/backup")
        ]
        assert certificate(directory / "gateways" / "fra-1") == Subject("fra-1", "gateway", "fra")
        assert asyncio.run(images(directory, "backup")) == []


async def images(directory: Path, client: str) -> object:
    """What the registry lists for this client."""
    tls = directory / "clients" / client / "tls"
    context = certificates.api_client_context(TlsFiles(tls / "ca.pem", tls / "cert.pem", tls / "key.pem"))
    urls = config.load(directory / "a" / config.FILE_NAME).api_peers
    async with Client(urls, ssl=context) as registry:
        return (await registry.list_images())["images"]


@pytest.mark.slow
def test_nothing_is_made_if_one_certificate_can_not_be(directory: Path) -> None:
    raftreg("init", directory, *peer_arguments("a"), "--client", "backup")
    add = ("certificate", "add", directory)
    made = directory / "clients" / "backup" / "tls" / "cert.pem"
    before = made.read_bytes()
    assert "clients/backup/tls exists and is kept" in raftreg(*add, "--client", "backup")
    assert made.read_bytes() == before
    ended = certificates.create_credentials(
        certificates.load_authority(directory), Subject("backup", "client"), lifetime=datetime.timedelta(seconds=-1)
    )
    no_certificates = (b"", Path(certificates.__file__).read_bytes())
    for other in (*no_certificates, (directory / "ca.pem").read_bytes(), certificate_pem(ended.certificate)):
        made.write_bytes(other)
        assert "exists already" in raftreg(*add, "--gateway", "fra-1=fra", "--client", "backup", status=1)
    assert "is always created" in raftreg(*add, "--gateway", "fra-1=fra", "--client", "operator", status=1)
    assert "name the certificate's holder" in raftreg(*add, status=2)
    (directory / "ca.key").unlink()
    assert "ca.key" in raftreg(*add, "--gateway", "fra-1=fra", status=1)
    assert not (directory / "gateways").exists()
