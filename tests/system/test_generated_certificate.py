"""A new gateway's Images API has TLS off loopback, with a certificate that real clients and our commands accept."""

from __future__ import annotations

import asyncio
import json
import logging
import ssl
import subprocess
from pathlib import Path

import pytest
import requests
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from raftreg.cli.main import main as raftreg
from tests.harness.cli.first_gateway import edit, file, registry, token
from tests.harness.cli.in_process import run_main
from tests.harness.gateway import running
from zonegw.cli.connection import local_images_ca
from zonegw.cli.main import main as zonegw
from zonegw.cli.main import parser
from zonegw.config.gateway import load
from zonegw.config.images_certificate import generated_names
from zonegw.config.images_tls import server_context
from zonegw.openstack_client.connections import trust_also

__all__ = ["file", "registry", "token"]  # fixtures

pytestmark = pytest.mark.slow

# No machine has this address, and nothing connects to it.
PUBLIC = ("--address", "192.0.2.1")
GROUP = ("--group-raft-listen", "127.0.0.1:0", "--group-api-listen", "127.0.0.2:0")


def create(directory: Path, *names: str, status: int = 0) -> str:
    return run_main(zonegw, "certificate", "create", directory, *(f"--name={name}" for name in names), status=status)


def accepts(ca: Path, certificate: Path, host: str) -> bool:
    """Return whether a strict client that trusts `ca` completes a handshake with the server `host`."""
    trust = ssl.create_default_context(cafile=ca)
    trust.verify_flags |= ssl.VERIFY_X509_STRICT
    up = ssl.MemoryBIO()
    down = ssl.MemoryBIO()
    client = trust.wrap_bio(down, up, server_hostname=host)
    server = server_context(certificate, None).wrap_bio(up, down, server_side=True)
    for end in (client, server):
        with pytest.raises(ssl.SSLWantReadError):
            end.do_handshake()
    try:
        client.do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return True


def test_a_strict_client_accepts_exactly_the_names_of_each_zone_from_one_file(tmp_path: Path) -> None:
    long = f"{'a' * 63}.{'b' * 63}.example"
    create(tmp_path / "ams", "Images.AMS.example.", "10.0.1.1", "[2001:DB8:0::1]", long)
    create(tmp_path / "fra", "10.0.2.1")
    both = tmp_path / "both.pem"
    both.write_text("".join((tmp_path / zone / "images-ca.pem").read_text() for zone in ("ams", "fra")))
    hosts = ("images.ams.example", "10.0.1.1", "2001:db8::1", long, "10.0.2.1", "ams.example", "localhost")
    for zone, own in (("ams", hosts[:4]), ("fra", hosts[4:5])):
        assert tuple(host for host in hosts if accepts(both, tmp_path / zone / "images.pem", host)) == own


def test_a_gateway_has_no_key_that_can_sign_a_certificate_for_its_clients(token: str, file: Path) -> None:
    run_main(zonegw, "init", "--join", token, *PUBLIC)
    ca = x509.load_pem_x509_certificate((file.parent / "tls/images-ca.pem").read_bytes())
    texts = [path.read_bytes() for path in file.parent.rglob("*") if path.is_file()]
    keys = [serialization.load_pem_private_key(text, None).public_key() for text in texts if b"PRIVATE KEY" in text]
    assert len(keys) == 2
    assert ca.public_key() not in keys
    own = x509.load_pem_x509_certificate((file.parent / "tls/images.pem").read_bytes())
    assert not own.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    assert (file.parent / "tls/images.pem").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("name", ["", "0.0.0.0", "::", "a:9292", "https://a", "*.example", "zoë.example", "a b"])
def test_a_name_to_which_no_client_can_connect_is_refused(tmp_path: Path, name: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        parser().parse_args(["certificate", "create", str(tmp_path), f"--name={name}"])


def test_a_certificate_is_never_overwritten(tmp_path: Path) -> None:
    create(tmp_path, "a", "b")
    before = (tmp_path / "images.pem").read_bytes()
    assert "nothing was changed" in create(tmp_path, "b", "a")
    assert "choose another directory" in create(tmp_path, "a", status=2)
    assert (tmp_path / "images.pem").read_bytes() == before


@pytest.mark.parametrize(
    ("options", "names"),
    [
        (PUBLIC, ["192.0.2.1"]),
        ((*PUBLIC, "--tls-name", "images.example"), ["images.example", "192.0.2.1"]),
        (("--listen", "0.0.0.0:0"), ["127.0.0.1"]),
        (("--tls-name", "localhost"), ["localhost", "127.0.0.1"]),
    ],
)
def test_init_generates_a_certificate_and_says_how_to_trust_it(token, file, options, names) -> None:
    output = run_main(zonegw, "init", "--join", token, *options)
    ca = file.parent / "tls/images-ca.pem"
    assert generated_names(load(file).tls_cert) == names
    assert all(accepts(ca, load(file).tls_cert, name) for name in names)
    for advice in (f"https://{names[-1]}:0", str(ca), "cafile", "glance_ca_certificates_file", "OS_CACERT"):
        assert advice in output


@pytest.mark.parametrize(
    ("options", "warns"),
    [
        ((), False),
        ((*PUBLIC, "--listen", "127.0.0.1:0"), False),
        ((*PUBLIC, "--plain-http", "--trusted-proxy", "192.0.2.9"), False),
        ((*PUBLIC, "--plain-http"), True),
    ],
)
def test_plain_http_needs_loopback_or_a_choice(token, file, options, warns) -> None:
    run_main(zonegw, "init", "--join", token, *options)
    assert load(file).scheme == "http"
    assert not list(file.parent.rglob("images*"))
    assert ("unencrypted" in run_main(zonegw, "config", "check")) == warns


def test_the_operators_own_certificate_is_used(token: str, file: Path, tmp_path: Path) -> None:
    create(tmp_path, "own.example")
    assert "needs --tls-cert" in run_main(zonegw, "init", "--join", token, *PUBLIC, "--tls-key", "key", status=2)
    run_main(zonegw, "init", "--join", token, *PUBLIC, "--tls-cert", tmp_path / "images.pem")
    assert load(file).tls_cert == tmp_path / "images.pem"
    assert not list(file.parent.rglob("images*"))


@pytest.mark.parametrize(("scheme", "public_url"), [("https", "https://images.example:9292"), ("http", None)])
def test_glances_public_host_is_named_and_no_link_leads_to_plain_http(token, file, tmp_path, scheme, public_url):
    conf = tmp_path / "glance-api.conf"
    conf.write_text(f"[DEFAULT]\npublic_endpoint = {scheme}://images.example:9292\n")
    run_main(zonegw, "init", "--join", token, *PUBLIC, "--from-glance", conf)
    assert generated_names(load(file).tls_cert) == ["images.example", "192.0.2.1"]
    assert load(file).public_url == public_url


def test_the_gateways_of_a_group_get_no_certificates_of_their_own(token: str, file: Path) -> None:
    init = ("init", "--join", token, *PUBLIC, *GROUP)
    assert "zonegw certificate create" in run_main(zonegw, *init, status=2)
    assert not file.exists()
    create(file.parent / "tls", "192.0.2.1", "192.0.2.2")
    assert "not generated for other.example" in run_main(zonegw, *init, "--tls-name", "other.example", status=2)
    run_main(zonegw, *init)
    assert generated_names(load(file).tls_cert) == ["192.0.2.1", "192.0.2.2"]


def test_a_repeated_init_keeps_the_certificate_or_its_absence(registry: Path, token: str, file: Path) -> None:
    run_main(zonegw, "init", "--join", token, *PUBLIC)
    certificate = load(file).tls_cert.read_bytes()
    file.unlink()
    run_main(zonegw, "init", "--join", token, *PUBLIC)
    fresh = run_main(raftreg, "gateway", "add", "g", "--zone", "z", "--config", registry).split()[-1]
    again = ("init", "--join", fresh, *PUBLIC)
    assert "nothing was changed" in run_main(zonegw, *again)
    for other in ("--plain-http", "--tls-name=other.example"):
        assert "another images.tls_cert" in run_main(zonegw, *again, other, status=2)
    assert load(file).tls_cert.read_bytes() == certificate
    edit(file, 'tls_cert = "tls/images.pem"', "")
    assert "nothing was changed" in run_main(zonegw, *again)
    assert load(file).scheme == "http"


def test_the_check_notices_an_address_that_the_certificate_lacks(token: str, file: Path) -> None:
    run_main(zonegw, "init", "--join", token, *PUBLIC)
    assert "clients refuse it" not in run_main(zonegw, "config", "check")
    edit(file, "[images]\n", '[images]\npublic_url = "https://moved.example"\n')
    assert "clients refuse it at moved.example" in run_main(zonegw, "config", "check")


def test_the_backup_unit_gets_the_ca_as_a_credential(file, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    arguments = parser().parse_args(["server", "backup"])
    (tmp_path / "images-ca.pem").write_text("none")
    assert local_images_ca(arguments) is None
    create(tmp_path, "a")
    assert local_images_ca(arguments) == (tmp_path / "images-ca.pem").read_text()


@pytest.mark.needs("curl")
async def test_clients_reach_the_gateway_and_plain_http_is_explained(tmp_path, monkeypatch, caplog) -> None:
    create(tmp_path, "127.0.0.1")
    ca = tmp_path / "images-ca.pem"
    monkeypatch.setenv("ZONEGW_CONFIG", str(tmp_path / "zonegw.toml"))

    def use(address: str) -> None:
        curl = ["curl", "-sS", "--noproxy", "*", "--cacert", ca]
        assert "versions" in json.loads(subprocess.check_output([*curl, f"https://{address}/versions"]))
        for options in ([], ["--endpoint", address], ["--endpoint", f"https://{address}"]):
            assert "fra-1" in run_main(zonegw, "status", *options)
        assert "Use https://" in run_main(zonegw, "status", "--endpoint", f"http://{address}", status=1)

        with requests.Session() as session:
            session.trust_env = False
            trust_also(session, f"https://{address}/v2", local_images_ca(parser().parse_args(["server", "backup"])))
            assert session.get(f"https://{address}/v2/images").status_code == 401
            with pytest.raises(requests.exceptions.SSLError):
                session.get(f"https://{address}/identity")
            for method, body in (("GET", None), ("PUT", bytes(100_000))):
                response = session.request(method, f"http://{address}/v2/images", data=body)
                assert response.status_code == 400
                assert "change http:// to https://" in response.text

    async with running(tmp_path, images='tls_cert = "images.pem"') as zone:
        address = zone.url.removeprefix("http://")
        edit(tmp_path / "zonegw.toml", "127.0.0.1:0", address)
        with caplog.at_level(logging.WARNING):
            await asyncio.to_thread(use, address)
    assert "127.0.0.1 has sent plain HTTP to port" in caplog.text
