"""Messages name the actual cause."""

import asyncio
import contextlib

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.harness.database.zone_list import ScriptedZoneList
from tests.harness.keystone.scripted import Keystone, serving
from zonegw.blobs.remote.client import InterzoneClient
from zonegw.blobs.remote.responses import NotThere
from zonegw.cli.main import main
from zonegw.config.limits import Limits
from zonegw.sync.zones import Zones

pytestmark = pytest.mark.slow


@contextlib.asynccontextmanager
async def responding(status):
    """Yield the URL of a server that responds to every request with `status`."""

    async def respond(_request):
        return web.Response(status=status)

    async with RawTestServer(respond) as server:
        yield str(server.make_url(""))


@pytest.mark.parametrize("status", [401, 403, 404, 503])
async def test_the_status_command_reports_an_http_error_as_a_response(status, capsys):
    async with responding(status) as url:
        assert await asyncio.to_thread(main, ["status", "--endpoint", url]) == 1
    message = capsys.readouterr().err
    assert f"returned HTTP {status}" in message
    assert ("monitoring.listen" in message) == (status in (401, 403))


async def test_the_status_command_says_that_it_counts_copies(zone, capsys):
    assert await asyncio.to_thread(main, ["status", "--endpoint", zone.url]) == 0
    assert "copies lacking data" in capsys.readouterr().out


@pytest.mark.parametrize("invalid", ["X-Auth-Token", "X-Service-Token"])
async def test_the_header_with_the_invalid_token_is_named(tmp_path, invalid):
    headers = {"X-Auth-Token": "own", "X-Service-Token": "own", invalid: "unknown"}
    async with (
        serving(tmp_path, Keystone()) as zone,
        zone.http.get(f"{zone.url}/v2/images", headers=headers) as response,
    ):
        assert response.status == 401
        assert f"the {invalid} is not valid" in await response.text()


async def test_revoking_the_last_other_gateway_causes_no_warning(store, caplog):
    zones = Zones(store, ScriptedZoneList(store), Limits(), "ams-1")
    for version, other in enumerate([{}, {"revoked": True}], 1):
        with store.transaction() as txn:
            zones.apply_change(txn, {"zone": "ams", "version": version, "gateways": {"ams-1": {}, "ams-2": other}})
    assert caplog.text.count("has had other gateways") == 1


@pytest.mark.parametrize("status", [400, 403, 404, 410, 416])
async def test_only_a_404_of_another_zone_is_reported_as_missing_data(status):
    async with responding(status) as url:
        client = InterzoneClient(lambda _zone: [url], None, Limits())
        with pytest.raises(NotThere, match=f"HTTP {status}") as refused:
            await client.read_summary("ams", "0" * 32)
        await client.close()
    assert ("no such data" in str(refused.value)) == (status == 404)
