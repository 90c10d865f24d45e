"""`zonegw glance` while users delete images, and with an operator's mistakes."""

import asyncio
import json

import pytest

from ops.dev import glance
from tests.harness.gateway import running
from tests.harness.registry import registry
from zonegw.cli.main import main
from zonegw.stores.filesystem import FilesystemStore

pytestmark = [pytest.mark.needs("glance"), pytest.mark.timeout(600)]


@pytest.fixture
def server(tmp_path, monkeypatch):
    with glance.glance(tmp_path, stores={}) as started:
        tenant = started.cloud()
        tenant["auth"]["token"] = "olga:owners:member,reader"
        (tmp_path / "clouds.yaml").write_text(json.dumps({"clouds": {"ams": started.cloud(), "tenant": tenant}}))
        monkeypatch.setenv("OS_CLIENT_CONFIG_FILE", str(tmp_path / "clouds.yaml"))
        yield started


@pytest.mark.release
async def test_a_delete_does_not_fail_a_pass_and_mistakes_change_nothing(server, tmp_path, monkeypatch, capsys):
    async def run(status, *words):
        ended = await asyncio.to_thread(main, ["glance", *words, "--config", str(tmp_path / "zonegw.toml")])
        output = "".join(capsys.readouterr())
        assert ended == status, output
        return output

    async def size_before_a_delete(store, name, size=FilesystemStore.size):
        if (found := await size(store, name)) and name == brief:
            await asyncio.to_thread(server.ask, "DELETE", f"images/{brief}")
        return found

    brief, *_ = [server.add(b"data", visibility=one) for one in ("private", "private", "public")]
    stores = f'[[stores]]\nname = "file"\ntype = "filesystem"\ndirectory = "{server.files}"\n'
    ams = ("--os-cloud", "ams")
    async with registry(tmp_path) as cluster, running(tmp_path, registry=cluster, more=stores) as zone:
        await zone.drained()
        assert "was not imported" in await run(1, "finish", *ams)
        monkeypatch.setattr(FilesystemStore, "size", size_before_a_delete)
        assert "images: 2 created; bytes: 8 in place" in await run(0, "import", *ams)
        assert "would hide images" in await run(1, "import", "--os-cloud", "tenant")
        assert "no cloud is chosen" in await run(2, "import")
        assert "check the endpoint" in await run(1, "import", *ams, "--endpoint", f"{server.url}/image")
        with monkeypatch.context() as patch:
            patch.setenv("OS_CACERT", str(tmp_path / "mistyped.pem"))
            assert "mistyped.pem does not exist" in await run(2, "import", *ams)
        assert "still directs clients to Glance" in await run(1, "finish", *ams)
        finish = ("finish", *ams, "--endpoint", server.url, "--waive", "freeze")
        assert "images: 2 finished" in await run(0, *finish)
        assert "nothing to finish" in await run(0, *finish)
