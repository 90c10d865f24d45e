"""What becomes of a step while no leader decides."""

from itertools import count

import pytest

from zonegw.blobs.ledger.arrivals import Ticket
from zonegw.errors import Unavailable
from zonegw.group import leader
from zonegw.group.leader import Verdict, retry_until_decided
from zonegw.imports.job_steps import BeginImportData, ImportRegisters, StepId

REGISTERS = ImportRegisters(StepId("job", "a/1", 1))


def attempts(*outcomes):
    left = iter(outcomes)

    async def attempt():
        if isinstance(outcome := next(left), Exception):
            raise outcome
        return outcome

    return attempt


@pytest.mark.parametrize("step", [REGISTERS, BeginImportData(Ticket("key", "a/1"), "job", None)])
async def test_an_import_outlasts_days_without_a_leader(monkeypatch, step):
    monkeypatch.setattr(leader, "now", count(step=86_400).__next__)
    assert (
        await retry_until_decided(step, attempts(Unavailable("none"), Unavailable("none"), Verdict("taken"))) == "taken"
    )
