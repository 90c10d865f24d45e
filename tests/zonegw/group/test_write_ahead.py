"""The gateways and witnesses of a group repair their write-ahead files, as the registry's peers do."""

import os

import pytest

from raftreg.storage.identity import WRITE_AHEAD
from tests.harness.gateway import until
from tests.harness.group import group

pytestmark = pytest.mark.slow


async def test_a_group_whose_files_were_emptied_reports_that_and_survives_a_crash(tmp_path):
    async with group(tmp_path, "abW") as zone:
        replicas = [process.replica for process in zone.running.values()]
        for replica in replicas:
            os.truncate(replica.store.path / WRITE_AHEAD, 0)
        await until(lambda: all(replica.raft.commits.problem for replica in replicas), "the repairs")
        assert WRITE_AHEAD in (await zone["a"].get("/zonegw/v1/status"))["errors"]["group"]
        await zone["a"].create(name="acknowledged")
        for name in "abW":
            await zone.crash(name)
        for name in "abW":
            await zone.start(name)
        await zone.elect()
        assert await zone["b"].names() == ["acknowledged"]
