"""Our writer of the Prometheus text format agrees with that of `prometheus_client`."""

import re

from hypothesis import given
from hypothesis import strategies as st
from prometheus_client import generate_latest

from raftreg.api.metrics import PeerMetrics
from raftreg.listeners.metrics import AtScrape, readings
from raftreg.listeners.text_format import format_metrics

TEXTS = st.text(st.sampled_from('a"\\\nn{},= ü'), max_size=8)
VALUES = st.none() | st.booleans() | st.integers(-(2**63), 2**63) | st.floats()


def without_exponents(scrape: bytes) -> str:
    """Spell the finite values in one way: the library writes those from a million on with an exponent."""
    return re.sub(r"(?m) (-?\d[\d.e+-]*)$", lambda value: f" {float(value[1])}", scrape.decode())


@given(TEXTS, st.dictionaries(TEXTS, VALUES, max_size=3), st.sampled_from(["gauge", "counter_total"]))
def test_any_description_label_and_value_is_written_as_by_the_library(
    description: str, values: dict[str, float | None], name: str
) -> None:
    metrics = [readings(name, description, "label", values)]
    assert without_exponents(format_metrics(metrics)) == without_exponents(generate_latest(AtScrape(lambda: metrics)))


def test_each_type_of_metric_is_written_as_by_the_library() -> None:
    peer = PeerMetrics()
    peer.requests.count("GET /registry/v1/images", 200, 0.3)
    metrics = list(peer.registry.collect())
    assert {metric.type for metric in metrics} == {"counter", "gauge", "histogram", "info"}
    assert without_exponents(format_metrics(metrics)) == without_exponents(generate_latest(AtScrape(lambda: metrics)))
