"""Deleted images give their room back: also in a cut-off zone, and beside objects that can't be deleted."""

import asyncio
import io
import json
import os
import random
from contextlib import redirect_stdout

import pytest

from tests.harness.gateway import running, until
from tests.harness.images_api.imports import imported, method
from tests.harness.stores.data_files import files
from zonegw.blobs import unconfirmed_deletes
from zonegw.cli import main as cli
from zonegw.stores.sparse import BLOCK_BYTES, write_sparse


async def test_objects_that_a_store_refuses_to_delete_hold_up_no_others_and_are_shown(tmp_path, monkeypatch):
    async with running(tmp_path, far_garbage_retry_s=0.05) as zone:
        images, store = [await zone.create_active(b"x") for _ in range(8)], zone.gateway.blobs.own_stores.local
        refused, remove = sorted(zone.known(image)["locations"][0]["key"] for image in images)[:5], store._remove
        monkeypatch.setattr(store, "_remove", lambda key: os.rmdir(store.path(key)) if key in refused else remove(key))
        for image in images:
            assert await zone.status("DELETE", image["self"]) == 204
        await until(lambda: len(files(zone)) == zone.gateway.blobs.collector.refused == 5, "the others to go")
        assert "5 data keys can't be deleted" in (await zone.get("/zonegw/v1/status"))["errors"]["removal"]
        refused.clear()
        await until(lambda: not files(zone) and zone.gateway.blobs.collector.problem.text is None, "all to go")


@pytest.mark.parametrize("by", ["command", "setting"])
@pytest.mark.slow
async def test_a_cut_off_zone_releases_last_copies_only_if_the_operator_says_so(tmp_path, cluster, monkeypatch, by):
    monkeypatch.setattr(unconfirmed_deletes, "POLL_S", 0.02)
    async with (
        running(tmp_path / "fra", registry=cluster) as zone,
        running(tmp_path / "ams", registry=cluster, zone="ams") as ams,
    ):
        await zone.drained()
        alive, last, copied = [await zone.create_active(b"x" * 100) for _ in range(3)]
        await ams.seen(copied, status="active")
        await ams.gateway.sync.zones.refresh()
        await imported(ams, copied, method("copy-image"))
        await zone.seen(copied, stores={"fra", "ams"})
        await zone.drained()
    async with running(tmp_path / "fra") as zone:
        unsent = await zone.create_active(b"x" * 100)
    more = "[deletion]\nrelease_unconfirmed = true\n" if by == "setting" else ""
    async with running(tmp_path / "fra", more=more) as zone:
        for image in (last, copied, unsent):
            assert await zone.status("DELETE", image["self"]) == 204
        zone.gateway.blobs.own_stores.local.max_bytes = 100
        if by == "command":
            await until(
                lambda: len(files(zone)) == 2 and zone.gateway.blobs.unconfirmed.size == 100, "what is safe to go"
            )
            assert "data deleted release" in (await zone.get("/zonegw/v1/status"))["errors"]["held data"]
            for verb in ("list", "release"):
                assert [row["image"] for row in (await command(zone, verb))["held"]] == [last["id"]]
            assert (await command(zone, "release", "--yes"))["held"] == []
        await until(lambda: len(files(zone)) == 1, "the last copy to go")
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.drained()
        assert zone.known(last) is None
        assert (await zone.data(alive), zone.parked()) == (b"x" * 100, [])


async def command(zone, *words):
    file = zone.gateway.config.data_dir.parent / "zonegw.toml"
    chosen = cli.parser().parse_args(["data", "deleted", *words, "--json", "--config", str(file)])
    with redirect_stdout(io.StringIO()) as printed:
        await asyncio.to_thread(chosen.run, chosen)
    return json.loads(printed.getvalue())


async def test_the_zeros_of_an_upload_take_no_room(zone):
    data = b"head" + bytes(4 << 20) + b"middle" + bytes(4 << 20)
    image = await zone.create_active(data)
    path = zone.gateway.blobs.own_stores.local.path(zone.known(image)["locations"][0]["key"])
    assert (await zone.data(image) == data, path.stat().st_blocks * 512 <= 3 * BLOCK_BYTES) == (True, True)


def test_a_sparse_file_has_the_bytes_that_were_written_however_they_were_cut(tmp_path):
    chance = random.Random(5)
    sizes = (0, 1, 511, BLOCK_BYTES - 1, BLOCK_BYTES, 2 * BLOCK_BYTES + 1)

    def piece():
        return b"".join(chance.choice((bytes, chance.randbytes))(chance.choice(sizes)) for _ in range(2))

    for _ in range(60):
        batches = [[piece() for _ in range(chance.randrange(4))] for _ in range(3)]
        with (tmp_path / "file").open("wb") as file:
            for batch in batches:
                write_sparse(file.fileno(), batch)
        assert (tmp_path / "file").read_bytes() == b"".join(map(b"".join, batches))
