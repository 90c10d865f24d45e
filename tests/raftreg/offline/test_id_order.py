"""IDs increase across restores and recoveries, and a running client notices if they don't."""

import asyncio
import random
import shutil

import pytest

from raftreg import errors
from raftreg.backup import create as backup
from raftreg.backup.file import Backup
from raftreg.cli import new_epoch
from raftreg.cli.main import main
from raftreg.config import load
from raftreg.offline import recovery
from raftreg.state.limits import EPOCH_IDS, EPOCH_IDS_SKIPPED, IDS_PER_COMMAND_MAX

DAY_US = 86_400_000_000


async def saved(cluster, name="backup"):
    await cluster.stop("a")
    backup.create(load(cluster.directory / "a"), cluster.directory.parent / name)
    await cluster.start("a")
    return cluster.directory.parent / name


async def begin_epoch(cluster, file, *options, new_machine=False):
    """Restore the file, or without one recover from the peer."""
    peer = cluster.directory / "a"
    await cluster.stop("a")
    if file:
        shutil.rmtree(peer / "store")
    if new_machine:
        (peer / "last-epoch").unlink(missing_ok=True)
    command = ("restore", file) if file else ("recover", "--from-survivor")
    assert await asyncio.to_thread(main, [*map(str, (*command, peer, "--yes", *options))]) == 0
    await cluster.start("a")


@pytest.mark.slow
async def test_ids_increase_with_any_backup_though_the_clock_goes_back(cluster, client, monkeypatch):
    ranges, now_us = [await client.allocate_ids()], new_epoch.now_us()
    monkeypatch.setattr(new_epoch, "now_us", lambda: now_us - len(ranges) * 1_000_000)
    older = await saved(cluster)
    await begin_epoch(cluster, older, "--id-floor", 3 * EPOCH_IDS - 2**26)
    ranges.append(await client.allocate_ids())
    newer = await saved(cluster, "newer")
    for file in (older, None, newer, older):
        await begin_epoch(cluster, file)
        ranges.append(await client.allocate_ids(IDS_PER_COMMAND_MAX))
    assert [first // EPOCH_IDS for first, _ in ranges] == [0, 2, 4, 6, 8, 10]


@pytest.mark.slow
async def test_on_new_machines_the_clock_orders_restores_of_any_backups(cluster, client, monkeypatch):
    highest, older, newer = (await client.allocate_ids())[1], await saved(cluster), await saved(cluster, "newer")
    now_us = new_epoch.now_us()
    monkeypatch.setattr(new_epoch, "now_us", lambda: now_us)
    for file in (older, older, newer, older):
        now_us += 50_000  # enough for 88,000 IDs: a new authority is dated a day back
        await begin_epoch(cluster, file, new_machine=True)
        first, last = await client.allocate_ids(IDS_PER_COMMAND_MAX)
        assert highest < first < 3 * EPOCH_IDS
        highest = last


def test_the_start_of_an_epoch_grows_as_fast_as_the_guarantee_says():
    chance = random.Random(1)
    for _ in range(2000):
        age_s, pause_s = (int(10 ** chance.uniform(0, 9)) for _ in range(2))
        earlier, later = (recovery.id_offset(seconds * 1_000_000) for seconds in (age_s, age_s + pause_s))
        assert earlier + int(pause_s * 1.6e11 / (age_s + pause_s + 3600)) <= later <= EPOCH_IDS // 2
    for wrong_us in (-DAY_US, 0, 50_000 * DAY_US):
        assert recovery.id_offset(wrong_us) != recovery.id_offset(wrong_us)


@pytest.mark.slow
async def test_a_restore_warns_of_options_that_break_the_order_and_the_client_refuses(cluster, client, capsys):
    await client.allocate_ids()
    file = await saved(cluster)
    with Backup(file) as opened:
        next_id = opened.label.next_id
    await begin_epoch(cluster, file)
    printed = capsys.readouterr()
    assert "IDs leave the 32-bit range" in printed.out
    assert "a later restore in new directories needs --epoch 5" in printed.out
    before = await client.allocate_ids()

    await begin_epoch(cluster, file, "--id-floor", 1000)
    printed = capsys.readouterr()
    assert "32-bit" not in printed.out
    assert f"--id-floor 1000 is too low, so IDs continue at {next_id + EPOCH_IDS_SKIPPED}" in printed.err
    assert "epoch 3 has run here" in printed.err
    for key in (None, "new"):
        with pytest.raises(errors.IdsWentBack, match="raftreg recover"):
            await client.allocate_ids(key=key)

    await begin_epoch(cluster, file, "--epoch", 3)
    assert "epoch 5 has run here already" in capsys.readouterr().err
    with pytest.raises(errors.WrongCluster, match="--epoch 7"):
        await client.allocate_ids()

    await begin_epoch(cluster, None, "--epoch", 9)
    assert await client.allocate_ids() > before
    assert client.cluster.epoch == 9
