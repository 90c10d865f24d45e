"""A registry without a recent backup says so, and only if that is certain."""

import asyncio
import json

import pytest

from raftreg.backup import newest
from raftreg.cli.main import main
from raftreg.console.overview import Overview
from tests.harness.cli.in_process import output, run_main
from tests.harness.restoring import command


def peer(name, **fields):
    return {"name": name, "voters": {"names": ["a", "b"]}, "backup": None, **fields}


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ([peer("b", backup_age_s=None)], False),
        ([peer("b", backup_age_s=9 * 86_400)], False),
        ([peer("b", backup_age_s=None, backup={"last": None, "trouble": "full"})], False),
        ([peer("b", backup_age_s=0.0)], True),
        ([peer("b", backup_age_s=None, backup={"last": None, "trouble": None})], None),
        ([], None),
    ],
    ids=["none", "old", "failing", "one peer", "just started", "unreachable"],
)
def test_all_voters_must_say_that_they_have_none(others, expected):
    assert newest.has_recent([peer("a", backup_age_s=None), *others]) is expected


async def test_status_and_console_miss_a_backup_until_one_is_made_by_hand(cluster, client, tmp_path):
    async def shown():
        arguments = "status", "--config", cluster.directory, "--endpoint", cluster.url("a")
        (document,) = json.loads(await asyncio.to_thread(run_main, main, *arguments, "--json")).values()
        assert document["errors"] == []
        text = await asyncio.to_thread(run_main, main, *arguments)
        return {
            document["recent_backup"],
            (await Overview(client).document())["recent_backup"],
            "no backup" not in text,
        }

    await client.create_image(attributes={"name": "one"})
    newest.record_backup(cluster.configs["a"].data_dir, "another-cluster", 1 << 62)
    assert await shown() == {False}
    assert "no recent backup" in await output(main, ["status", "--check", "--config", cluster.directory], 5)
    await command("backup", "create", tmp_path / "by hand", "--config", cluster.directory / "a")
    assert await shown() == {True}
