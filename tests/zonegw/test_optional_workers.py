"""The workers that exist only with Keystone, Barbican, notifications or a project map survive a bug."""

import pytest

from chaos.cluster.ports import Reservation
from tests.harness.background import FailingOnce
from tests.harness.gateway import until
from tests.harness.keystone.scripted import Keystone, serving
from tests.harness.rabbitmq import table

pytestmark = pytest.mark.slow

OPTIONAL = {
    "login to Keystone",
    "check of owners",
    "refresh of unified limits",
    "probe of Barbican",
    "deletion of keys",
    "reports of events",
    "publisher",
    "remapping",
}


@pytest.fixture
def closed_address():
    port = Reservation()
    yield port.address
    port.release()


async def test_each_optional_worker_runs_again_after_a_bug_and_hides_no_problem(tmp_path, monkeypatch, closed_address):
    failing = FailingOnce(monkeypatch)
    tables = [
        '[auth.projects]\nlocal = "shared"',
        "[quotas]\nkeystone = true",
        f'[key_manager]\nurl = "http://{closed_address}"',
        table(tmp_path, f"rabbit://user:secret@{closed_address}"),
    ]
    async with serving(tmp_path, Keystone(), "\n".join(tables), task_restart_min_s=0.01) as zone:
        gateway = zone.gateway
        await until(lambda: failing.runs >= OPTIONAL, "all restarts")
        problems = {"unified limits", "key manager", "notifications"}
        await until(lambda: gateway.status.document()["errors"].keys() >= problems, "the problems")
        errors = gateway.status.document()["errors"]
        workers = gateway.status.workers()["workers"]
        for name in OPTIONAL:
            assert errors[name] == f"failed 1 times: ZeroDivisionError: {failing.MESSAGE}"
            assert workers[name]["state"] in ("running", "idle", "retrying")
        assert OPTIONAL.isdisjoint(problem.name for part in gateway.subsystems for problem in part.problems())
