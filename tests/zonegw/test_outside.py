"""Proxies and private certificates of outside services."""

import ssl

import pytest
from yarl import URL

from tests.harness.closing_server import closing_server
from tests.harness.private_ca import KINDS, by_openssl
from zonegw.config.keystone import KeystoneAuth
from zonegw.http_client.external import create_tls_context, proxy_for
from zonegw.identity.keystone import Keystone, KeystoneAway


@pytest.mark.parametrize(
    ("no_proxy", "direct", "proxied"),
    [
        ("a.example, B.example", "s3.b.example", "ab.example"),
        (".a.example", "a.example", "a.example.test"),
        ("*.a.example,,", "s3.a.example", "b.example"),
        ("a.example:8443", "a.example:8443", "a.example"),
        ("192.0.2.0/25", "192.0.2.7", "192.0.2.200"),
        ("::1", "[::1]:8443", "[::2]"),
    ],
)
def test_no_proxy_exempts_hosts_domains_and_networks(monkeypatch, no_proxy, direct, proxied):
    monkeypatch.setenv("HTTPS_PROXY", "proxy.example:3128")
    monkeypatch.setenv("no_proxy", no_proxy)
    assert proxy_for(URL(f"https://{direct}/")) is None
    assert proxy_for(URL(f"https://{proxied}/")) == URL("http://proxy.example:3128")
    assert proxy_for(URL(f"http://{proxied}/")) is None


def test_a_variable_that_names_no_http_proxy_is_named_without_its_value(monkeypatch):
    monkeypatch.setenv("all_proxy", "socks5://site:hunter2@proxy.example")
    with pytest.raises(
        ConnectionError, match=r"^the gateway's environment variable all_proxy must have the form http://HOST:PORT$"
    ):
        proxy_for(URL("https://a.example/"))


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.needs("openssl")
async def test_keystone_with_a_private_certificate_needs_its_file_and_nothing_else(tmp_path, kind):
    tls, trusted = by_openssl(tmp_path, kind)
    (password := tmp_path / "password").write_text("x")
    assert create_tls_context(trusted).verify_mode == ssl.CERT_REQUIRED
    with closing_server(lambda _: b"HTTP/1.1 418 X\r\nContent-Length: 0\r\n\r\n", tls) as url:
        for ca_file, reason in ((trusted, "responded to a login with 418"), (None, "is refused .*ca_file")):
            config = KeystoneAuth(
                url=url, user="u", project="p", password_file=password, ca_file=ca_file, wait_max_s=60
            )
            keystone = Keystone(config, 2, now_us=lambda: 0, clock=lambda: 0)
            with pytest.raises(KeystoneAway, match=reason):
                await keystone.validate_token("token", sender="s", allow_expired=False)
            await keystone.close()
