"""A backup has the age of its state, whatever the state of its peer and whichever release made it."""

import asyncio
import json
import time
from pathlib import Path

import pytest

from raftreg.backup import create as backup
from raftreg.backup import newest
from raftreg.backup.file import read_label
from tests.harness.cli.processes import raftreg
from tests.harness.registry import registry
from tests.harness.restoring import command
from tests.harness.state.stored_peers import create_stopped_peer

RELEASED = sorted((Path(__file__).parents[2] / "formats").glob("*/registry.backup"))


def now_us():
    return time.time_ns() // 1000


@pytest.mark.slow
async def test_only_a_current_peer_makes_a_recent_backup(tmp_path):
    async def create(file, peer, *options):
        arguments = "backup", "create", tmp_path / file, "--config", cluster.directory / peer, "--json"
        return json.loads(await command(*arguments, *options))

    async def refusal(peer):
        arguments = "backup", "create", tmp_path / "refused", "--config", cluster.directory / peer
        return await asyncio.to_thread(raftreg, *arguments, status=1)

    async with registry(tmp_path / "registry", "abc") as cluster:
        async with cluster.client() as client:
            image = await client.create_image(attributes={"name": "one"})
        idle_us = now_us()
        for peer in "abc":
            label = await create(peer, peer)
            assert idle_us < label["created_us"] <= label["written_us"]
            assert label["images"] == 1

        await cluster.stop("b")
        await cluster.stop("c")
        stopped_us = now_us()
        assert "peer c is not running" in await refusal("c")
        assert "peer a is partitioned, lags behind, or has no leader" in await refusal("a")
        assert not (tmp_path / "refused").exists()

        assert idle_us < (await create("alone", "a", "--allow-stale"))["created_us"] < stopped_us + 1_000_000
        assert image["created_at"] <= (await create("stopped", "c", "--allow-stale"))["created_us"] < stopped_us
        assert backup.verify(tmp_path / "stopped")[0].created_us < stopped_us


def test_an_older_state_does_not_replace_the_record_of_a_newer_backup_unless_that_is_in_the_future(tmp_path):
    data_dir = create_stopped_peer(tmp_path / "registry", images=1).data_dir
    for age_s in (-1000, 1000, 5000):
        newest.record_backup(data_dir, "cluster", now_us() - age_s * 1_000_000)
    assert 1000 <= newest.age_s(data_dir, "cluster", None) < 5000


@pytest.mark.parametrize("file", RELEASED, ids=lambda file: file.parent.name)
def test_a_backup_of_an_earlier_release_has_the_time_of_its_last_write(file):
    stored = read_label(file)
    label, _ = backup.verify(file)
    assert label.written_us == (stored.written_us or stored.created_us)
    assert 0 < label.created_us < label.written_us
