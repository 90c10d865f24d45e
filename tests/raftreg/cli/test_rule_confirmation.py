"""A change of a rule needs a confirmation if it weakens the protection of servers' backups, and only then."""

import pytest

from tests.harness.cli.in_process import raftreg
from tests.harness.registry import registry, until

BACKUPS = "rule set backups --property image_type=backup"


@pytest.fixture
async def run(tmp_path):
    """Yield a function that runs a command line. A rule covers a backup for 30 days, and another an ordinary image."""
    async with registry(tmp_path) as cluster, cluster.client() as client:
        for zone in ("ams", "fra", "lon"):
            await client.register_zone(zone, all_projects=True)
            await client.register_gateway(zone, f"{zone}-1", f"https://{zone}.example:9293")
        await client.set_rule("backups", {"properties": {"image_type": "backup"}, "copies": 2, "keep_s": 30 * 86_400})
        await client.set_rule("gold", {"properties": {"image_type": "gold"}, "copies": 2})
        await client.set_rule("idle", {"tags": ["unused"], "copies": 2})
        for kind in ("backup", "gold"):
            await client.create_image(
                attributes={"owner": "p", "size": 1, "status": "active"},
                home_zone="fra",
                properties={"image_type": kind, "instance_uuid": "web"},
                locations=[{"zone": "fra", "store": "default", "key": kind, "size": 1, "status": "active"}],
            )

        async def is_applied():
            return not (await client.rules())["applying"]

        await until(is_applied)
        yield lambda line, status=0: raftreg(cluster, *line.split(), status=status)


@pytest.mark.parametrize(
    ("line", "loss"),
    [
        ("rule delete backups", "No rule will cover 1 image and 1 server"),
        ("rule delete backups --no-count", "No rule will cover up to 1 image"),
        (f"{BACKUPS} --copies 2 --keep 30d --from lon", "No rule will cover 1 image and 1 server"),
        (f"{BACKUPS} --copies 2", "instead of 30 days"),
        (f"{BACKUPS} --copies 2 --keep 0 --no-count", "instead of 30 days"),
    ],
)
async def test_a_change_that_weakens_backups_shows_that_and_needs_yes(run, line, loss):
    assert loss in " ".join((await run(line, 1)).split())
    await run(f"{line} --dry-run")
    assert "--keep 30d" in await run("rule list")
    assert "nothing was changed" not in await run(f"{line} --yes")
    assert "backups: --property image_type=backup --copies 2 --keep 30d" not in await run("rule list")


async def test_other_changes_need_no_confirmation(run):
    assert "outlives its image by 60 days" in await run(f"{BACKUPS} --to ams --keep 60d")
    assert "no retention period" in await run("rule set gold --property image_type=gold --copies 2 --keep 0")
    await run("rule delete gold")
    await run("rule delete idle --no-count")
    assert "outlives its image by 7 days" in await run("rule set all --copies 2")
    assert "is deleted" in await run("rule delete backups")
