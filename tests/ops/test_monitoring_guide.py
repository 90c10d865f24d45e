"""The guide's steps for Alertmanager and for a Prometheus in the zone deliver notifications."""

import asyncio
import re

import pytest
import yaml
from aiohttp import web

from chaos.cluster.processes import wait_until
from chaos.cluster.readout import get_json
from tests.harness.guide import START_MAX_S, Guide, blocks_of

pytestmark = pytest.mark.needs("prometheus", "alertmanager")

MONITOR, PAGER = "10.0.0.7", "10.0.0.8"
RECEIVERS, IN_THE_ZONE, CENTRAL = (block.text for block in blocks_of("monitoring.md") if block.language == "yaml")


def set_up(guide):
    """Follow the guide with the zone's prometheus.yml, the example's receivers, and timers of a second."""
    guide.run("monitoring.md", "Configure Prometheus", "Start Prometheus", "Install Alertmanager")
    directory = guide.path("/etc/prometheus", MONITOR)
    settings = yaml.safe_load(guide.real(IN_THE_ZONE.replace("15s", "1s"), MONITOR))
    del settings["alerting"]  # the guide's commands add it
    (directory / "prometheus.yml").write_text(yaml.safe_dump(settings))
    rules = directory / "rules.yml"
    rules.write_text(re.sub(r"(?<= for: )\w+", "1s", rules.read_text()))
    file = directory / "alertmanager.yml"
    routes = re.sub(r"(?<=group_wait: )\w+", "1s", file.read_text().partition("\nreceivers:")[0])
    file.write_text(f"{routes}\n{guide.real(RECEIVERS)}")
    guide.run("monitoring.md", "Connect Prometheus to Alertmanager")


def check_that_a_restart_keeps_the_alert(guide):
    def firing_since():
        response = get_json(f"{guide.address(MONITOR)}:9090", "/api/v1/alerts", None)
        alerts = response["data"]["alerts"] if response else []
        # Prometheus stores whole seconds.
        return [alert["activeAt"][:19] for alert in alerts if alert["labels"]["alertname"] == "ZoneDown"]

    (before,) = firing_since()
    guide.sh("systemctl restart prometheus", on=MONITOR)
    assert wait_until(lambda: firing_since() == [before], START_MAX_S, 0.2), (before, firing_since())


async def test_the_test_alert_and_a_dead_gateway_page_by_the_guides_steps_and_a_restart_resolves_nothing(tmp_path):
    received = asyncio.Queue()

    async def receive(request):
        received.put_nowait((request.path, (await request.json())["groupLabels"]["alertname"]))
        return web.Response()

    app = web.Application()
    app.router.add_post("/{receiver}", receive)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        with Guide(tmp_path) as guide:
            await web.TCPSite(runner, guide.address(PAGER), 8080).start()
            await asyncio.to_thread(set_up, guide)
            async with asyncio.timeout(START_MAX_S):
                assert {await received.get(), await received.get()} == {("/page", "Test"), ("/page", "ZoneDown")}
            await asyncio.to_thread(check_that_a_restart_keeps_the_alert, guide)
    finally:
        await runner.cleanup()


def test_prometheus_accepts_the_guides_configurations(tmp_path):
    with Guide(tmp_path) as guide:
        guide.run("monitoring.md", "Configure Prometheus")
        file = guide.path("/etc/prometheus/prometheus.yml", MONITOR)
        for text in (f"{file.read_text()}\n{CENTRAL}", IN_THE_ZONE):
            file.write_text(text)
            assert "SUCCESS" in guide.sh("promtool check config /etc/prometheus/prometheus.yml", on=MONITOR)
