"""Which of Keystone's limits hold, and what the status says; `test_unified_limits` has the real Keystone."""

import json
from urllib.parse import parse_qsl

import pytest

from tests.harness.gateway import running
from zonegw.config.quotas import COUNT, QuotaRules
from zonegw.identity.unified_limits import UnifiedLimits


class Keystone:
    """Has a limit of the image service in each region, after three of another service. It cuts lists at three rows."""

    def __init__(self, by_region):
        rows = [{"service_id": "i", "region_id": region, "default_limit": n} for region, n in by_region.items()]
        limits = [row | {"resource_name": COUNT} for row in [*3 * [{"service_id": "other"}], *rows]]
        self.lists = {"services": [{"id": "i", "type": "image"}], "registered_limits": limits, "limits": []}

    async def get_as_system(self, *paths):
        return [self.answer(*path.partition("?")[::2]) for path in paths]

    def answer(self, name, query):
        rows = [row for row in self.lists[name] if all(row[key] == value for key, value in parse_qsl(query))]
        return json.dumps({name: rows[:3], "truncated": len(rows) > 3}).encode()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("by_region", "chosen", "bound", "said"),
    [
        ({"One": 5}, "", 5, None),
        ({"One": 5, None: 2}, "", 5, None),
        ({"One": 5, "Two": 3}, "One", 5, None),
        ({"One": 3, "Two": 5, "Three": -1}, "", 3, "set quotas.keystone_region"),
        ({"One": 5}, "one", -1, "only in One"),
        ({}, "", -1, "no limits"),
        (dict.fromkeys("abcd", 1), "d", -1, "list_limit"),
    ],
)
async def test_limits_hold_or_the_status_says_why_not(tmp_path, by_region, chosen, bound, said):
    async with running(tmp_path) as zone:
        rules = QuotaRules(keystone=True, keystone_region=chosen)
        limits = UnifiedLimits(rules, Keystone(by_region), "image", zone.gateway.store)
        await limits.refresh()
        assert limits.bound("p", COUNT) == bound
        assert limits.problem.text is None if said is None else said in limits.problem.text
