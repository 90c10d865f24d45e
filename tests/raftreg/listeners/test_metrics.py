"""What a scrape shows of requests, and that a large scrape shares the event loop."""

import asyncio

from prometheus_client import CollectorRegistry, generate_latest

from raftreg.listeners.metrics import AtScrape, RequestMetrics, readings, render_metrics
from tests.harness.scrapes import samples


async def test_a_large_metric_is_written_in_slices_between_which_other_tasks_run(monkeypatch):
    monkeypatch.setattr("raftreg.listeners.time_slices.is_over", lambda: False)
    zones = {f"edge-{number}": number for number in range(1200)}
    registry = CollectorRegistry()
    registry.register(AtScrape(lambda: (readings(name, "A\ngauge.", "zone", zones) for name in ("a", "b_total"))))
    scrape = asyncio.create_task(render_metrics(registry))
    await asyncio.sleep(0)
    iterations = 0
    while not scrape.done():
        iterations += 1
        await asyncio.sleep(0)
    assert iterations == 6
    assert scrape.result() == generate_latest(registry)


async def test_streams_are_not_timed_and_only_the_api_is_summed():
    registry = CollectorRegistry()
    requests = RequestMetrics(registry, "a", ("/v2/",), {"GET /v2/file"})
    for route, status in (("GET /v2/images", 200), ("GET /v2/file", 200), ("GET /metrics", 503)):
        requests.count(route, status, 0.25)
    seen = samples((await render_metrics(registry)).decode())
    assert seen['a_requests_total{route="GET /metrics",status="503"}'] == 1
    assert seen['a_api_responses_total{class="2xx"}'] == 2
    assert seen['a_api_responses_total{class="5xx"}'] == 0
    assert seen['a_api_duration_seconds_bucket{le="0.1"}'] == 0
    assert seen['a_api_duration_seconds_bucket{le="0.25"}'] == 1
    assert 'a_request_duration_seconds_count{route="GET /v2/file"}' not in seen
