"""No background worker of a peer ends because of an error."""

import dataclasses

import pytest

from tests.harness.background import FailingOnce
from tests.harness.registry import Registry, registry, until

pytestmark = pytest.mark.slow


async def test_each_worker_runs_again_after_a_bug_and_the_status_shows_the_failure(tmp_path, monkeypatch):
    settings = Registry._settings

    def with_backups(cluster, *arguments):
        made = settings(cluster, *arguments)
        schedule = dataclasses.replace(made.backup, directory=tmp_path / "backups", every_s=3600)
        return dataclasses.replace(made, backup=schedule)

    monkeypatch.setattr(Registry, "_settings", with_backups)
    failing = FailingOnce(monkeypatch)
    async with registry(tmp_path) as cluster, cluster.client() as client:
        names = (await client.status())["workers"].keys()
        assert names >= {"compaction", "leases", "backups", "renewal", "archiving"}

        async def all_have_succeeded():
            workers = (await client.status())["workers"]
            return all(worker["last_success_age_s"] is not None for worker in workers.values())

        await until(all_have_succeeded)
        status = await client.status()
    assert failing.runs == names
    for name, worker in status["workers"].items():
        assert worker["failures"] >= 1
        assert f"the worker '{name}' failed 1 times: ZeroDivisionError: {failing.MESSAGE}" in status["errors"]
