"""Configurations, certificates, tokens, image files and groups of each release work with this one."""

import ssl
from contextlib import suppress

import pytest

from raftreg import config
from raftreg.credentials import certificates
from tests.formats.freeze import unpack
from tests.formats.site import data_of
from tests.harness.gateway import running, until
from tests.harness.group import group
from tests.harness.release_archives import downloads, for_each_release, start_first_gateway
from zonegw.config import gateway
from zonegw.identity.static_tokens import TokenFile
from zonegw.migrations import owners

SHOWN = ("kept", "undeleted", "pending")
# OpenSSL's X509_V_FLAG_NO_CHECK_TIME: the fixtures outlive their certificates.
ANY_TIME = 0x200000


@for_each_release("site")
def test_configurations_tokens_and_certificates_are_accepted(archive, tmp_path):
    unpack(archive, tmp_path)
    peer, fra = config.load(tmp_path / "registry/a"), gateway.load(tmp_path / "fra/zonegw.toml")
    assert TokenFile(fra.auth.tokens_file).find((tmp_path / "token").read_text()).user == "root"
    authority = certificates.load_authority(tmp_path / "registry")
    for files in (fra.tls, certificates.issue(authority, certificates.Subject("fra-1", "client"), tmp_path / "new")):
        serving, asking = certificates.server_context(peer.tls), certificates.api_client_context(files)
        for context in (serving, asking):
            context.verify_flags |= ANY_TIME
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        server, client = serving.wrap_bio(up, down, server_side=True), asking.wrap_bio(down, up)
        for side in (client, server) * 3:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        assert (("commonName", "fra-1"),) in server.getpeercert()["subject"]


@pytest.mark.slow
@for_each_release("site")
async def test_a_gateway_serves_its_image_files(archive, tmp_path):
    (unpack(archive, tmp_path) / "fra/data").rename(tmp_path / "data")
    async with running(tmp_path) as zone:
        assert await downloads(zone) == {name: data_of(name) for name in SHOWN}


@for_each_release("group")
@pytest.mark.slow
async def test_a_group_goes_on_and_gives_all_files_their_second_copy(archive, tmp_path, monkeypatch):
    monkeypatch.setattr(owners, "STEP_ROWS", 2)
    unpack(archive, tmp_path / "a")
    async with group(tmp_path, "") as zone:
        await start_first_gateway(zone)
        await zone.add("c")
        files = [data_of(name) for name in (*SHOWN, "trashed", "grouped")]
        await until(lambda: all(zone.holders(data) == ["a", "c"] for data in files), "two copies of each file")
        assert await downloads(zone["c"]) == {name: data_of(name) for name in (*SHOWN, "grouped")}
