"""No alert or dashboard relies only on series that appear with their first event, which `rate` can't see.

tests/zonegw/test_counters.py shows that the series of all other counters exist from the start.
"""

import json
import re

import pytest
from prometheus_client import generate_latest

from tests.harness.prometheus import DASHBOARDS, RULES
from tests.harness.scrapes import BREAKDOWNS, samples
from zonegw.metrics import GatewayMetrics

AT_START = samples(generate_latest(GatewayMetrics().registry).decode())


def without_existing_series(query: str) -> str:
    """Remove the selectors that name one series which exists from the start."""
    return re.sub(r"\w+\{[^}]*\}", lambda found: "" if found[0].replace('", ', '",') in AT_START else found[0], query)


QUERIES = {name: rule["expr"] for name, rule in RULES.items()}
QUERIES |= {f"dashboard {name}": json.dumps(dashboard) for name, dashboard in DASHBOARDS.items()}


@pytest.mark.parametrize(("breakdown", "total"), BREAKDOWNS.items())
def test_whatever_watches_a_breakdown_also_watches_its_total(breakdown: str, total: str) -> None:
    watchers = [name for name, text in QUERIES.items() if breakdown in without_existing_series(text)]
    assert [name for name in watchers if total not in QUERIES[name]] == []
