"""A gateway announces the expiry of the Images API's certificates and of static tokens."""

import datetime
import json
import ssl
import time

import pytest

from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject, certificate_pem, key_pem
from tests.harness.certificates import days_ago, days_left
from tests.harness.cli.in_process import zonegw
from tests.harness.gateway import running, settings
from tests.harness.registry import free_ports
from zonegw.group.directory import create_authority
from zonegw.identity.static_tokens import create_token, revoke_token

pytestmark = pytest.mark.slow
DAY_S = 86_400


def write_certificate(file, authority, days, *more):
    """Write a key and a one-year certificate that has that many `days` left, followed by further certificates."""
    with days_ago(365 - days):
        lifetime = datetime.timedelta(days=365)
        made = certificates.create_credentials(
            authority, Subject("images", "observer"), ["127.0.0.1"], lifetime=lifetime
        )
    file.write_bytes(key_pem(made.key) + b"".join(map(certificate_pem, (made.certificate, *more))))


async def report(zone, **options):
    """Return the status error about expiries, and the days left by the metric's label."""
    status = await zone.get("/zonegw/v1/status", user="root", **options)
    async with zone.ask("GET", "/metrics", user="root", **options) as response:
        return status["errors"].get("expiry"), days_left(await response.text())


async def test_the_served_certificate_is_reported_until_its_replacement_is_in_use(tmp_path):
    authority = certificates.create_authority("images")
    trust = ssl.create_default_context(cadata=certificate_pem(authority.certificate).decode())
    file = tmp_path / "images.pem"
    write_certificate(file, authority, 2)
    async with running(tmp_path, images='tls_cert = "images.pem"') as zone:
        zone.url = zone.url.replace("http:", "https:")
        error, days = await report(zone, ssl=trust)
        assert f"images.tls_cert: the certificate {file} expires on" in error
        assert days == {"images": 2}
        assert error in await zonegw(tmp_path, "config", "check")

        write_certificate(file, authority, 300)
        file.write_text(file.read_text().partition("END PRIVATE KEY-----")[2])
        refused, served_days = await report(zone, ssl=trust)
        assert (error in refused, "the previous one stays in use" in refused, served_days) == (True, True, days)
        write_certificate(file, authority, -1)
        refused, served_days = await report(zone, ssl=trust)
        assert ("has expired on" in refused, served_days) == (True, days)
        assert "has expired on" in await zonegw(tmp_path, "config", "check", status=2)
        write_certificate(file, authority, 368)
        refused, served_days = await report(zone, ssl=trust)
        assert ("is not valid before" in refused, served_days) == (True, days)
        assert "is not valid before" in await zonegw(tmp_path, "config", "check")
        write_certificate(file, authority, 300)
        assert await report(zone, ssl=trust) == (None, {"images": 300})
        assert "images.tls_cert" not in await zonegw(tmp_path, "config", "check")


async def test_the_status_command_names_an_expired_certificate_that_it_can_t_verify(tmp_path):
    file = tmp_path / "images.pem"
    write_certificate(file, certificates.create_authority("images"), -1)
    async with running(tmp_path, images='tls_cert = "images.pem"') as zone:
        configuration = tmp_path / "zonegw.toml"
        configuration.write_text(configuration.read_text().replace("127.0.0.1:0", zone.url.removeprefix("http://")))
        status = json.loads(await zonegw(tmp_path, "status", "--json"))
        assert f"the certificate {file} has expired on" in status["errors"]["expiry"]


async def test_a_proxy_s_certificate_is_reported_with_its_own_authority_only(tmp_path):
    with days_ago(30 * 365 - 40):
        authority = certificates.create_authority("images")
    with days_ago(30 * 365 + 1):
        unrelated = certificates.create_authority("expired")
    file = tmp_path / "proxy.pem"
    write_certificate(file, authority, 300, unrelated.certificate, authority.certificate)
    async with running(tmp_path, images='proxy_cert = "proxy.pem"') as zone:
        error, days = await report(zone)
        assert f"images.proxy_cert: the authority CN=raftreg images in {file} expires on" in error
        assert days == {"images": 300, "images_authority": 40}
        assert error in await zonegw(tmp_path, "config", "check")

        write_certificate(file, authority, 300, certificates.extend_authority(authority), authority.certificate)
        extended = {"images": 300, "images_authority": 30 * 365}
        assert await report(zone) == (None, extended)
        for damage in (lambda: file.write_text("no certificate"), file.unlink):
            damage()
            error, days = await report(zone)
            assert ("is unknown" in error, days) == (True, extended)
            assert "images.proxy_cert" in await zonegw(tmp_path, "config", "check", status=2)


async def test_a_static_token_is_reported_in_its_last_two_weeks_until_it_is_revoked(tmp_path):
    def create(days):
        ends_s = int(time.time()) + days * DAY_S
        return create_token(tmp_path / "tokens.json", user="job", project="demo", roles=["member"], ends_s=ends_s)

    async with running(tmp_path) as zone:
        create(-1)
        assert await report(zone) == (None, {})
        create(15)
        assert await report(zone) == (None, {"static_token": 15})
        token = create(13)
        error, days = await report(zone)
        assert ("a static token expires on" in error, days) == (True, {"static_token": 13})
        assert error in await zonegw(tmp_path, "config", "check")
        async with zone.ask("GET", "/metrics", user="root") as response:
            assert days_left(await response.text(), "warning") == {"static_token": -1}
        revoke_token(tmp_path / "tokens.json", token)
        assert await report(zone) == (None, {"static_token": 15})


@pytest.mark.parametrize(("days", "status", "text"), [(30, 0, "expires on"), (-1, 2, "has expired on")])
async def test_config_check_reports_the_authority_of_a_group(tmp_path, days, status, text):
    with days_ago(30 * 365 - days):
        create_authority(tmp_path / "authority")
    raft, api = (f'"127.0.0.1:{port}"' for port in free_ports(2))
    lines = ["[group]", 'name = "a"', 'authority = "authority"', 'directory = "group"']
    lines += [f"raft_listen = {raft}", f"raft_peers.a = {raft}", f"api_listen = {api}", f"api_peers.a = {api}"]
    settings(tmp_path, more="\n".join(lines))
    output = await zonegw(tmp_path, "config", "check", status=status)
    assert f"group.authority: the certificate {tmp_path}/authority/ca.pem {text}" in output
