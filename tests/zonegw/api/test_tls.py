"""TLS on the Images API."""

import asyncio
import ssl

import pytest

from tests.harness.cli.first_gateway import edit
from tests.harness.cli.in_process import run_main
from tests.harness.gateway import FORMATS, running
from tests.harness.private_ca import by_openssl
from zonegw import main
from zonegw.cli.main import main as zonegw
from zonegw.errors import ConfigError

DATA = bytes(range(256)) * 8192


@pytest.mark.needs("openssl")
async def test_it_serves_clients_and_commands_and_takes_a_renewed_certificate(tmp_path):
    file, trust = tmp_path / "zonegw.toml", ssl.create_default_context(cafile=by_openssl(tmp_path, "self-signed")[1])
    async with running(tmp_path, images='tls_cert = "server.pem"\ntls_key = "server.key"') as zone:
        zone.url = zone.url.replace("http:", "https:")
        async with zone.ask("POST", "/v2/images", json=FORMATS, ssl=trust) as answer:
            image = await answer.json()
            assert answer.headers["Location"] == zone.url + image["self"]
        await zone.upload(image, DATA, ssl=trust)
        assert await zone.data(image, ssl=trust) == DATA

        by_openssl(tmp_path, "intermediate")
        edit(file, "127.0.0.1:0", zone.url.removeprefix("https://"))
        assert "fra-1" in await asyncio.to_thread(
            run_main, zonegw, "status", "--config", file
        )  # it trusts the new one only
        await main._reload(zone.gateway, lambda: zone.gateway.config)
        (tmp_path / "authority.key").replace(tmp_path / "server.key")
        with pytest.raises(ConfigError, match="matching key"):
            await main._reload(zone.gateway, lambda: zone.gateway.config)
        assert "matching key" in run_main(zonegw, "config", "check", "--config", file, status=2)
        assert "fra-1" in await asyncio.to_thread(run_main, zonegw, "status", "--config", file)
        assert await zone.data(image, ssl=trust) == DATA, "on the connection from before"
