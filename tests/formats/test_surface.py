"""What releases have offered to programs and operators is still there."""

import json

import pytest

from tests.formats import freeze, surface
from tests.harness.gateway import running
from tests.harness.group import group
from tests.harness.helm import rendered
from tests.harness.registry import registry

RELEASES = [json.loads(file.read_text()) for file in sorted(freeze.HERE.glob("*/surface.json"))]


def offered(part):
    return {name for release in RELEASES for name in release.get(part, ())}


def test_commands_and_flags_are_kept():
    now = surface.commands()
    released = {(name, flag) for one in RELEASES for name, flags in one["commands"].items() for flag in flags.split()}
    assert {(name, flag) for name, flag in released if flag not in now.get(name, ())} == set()


def test_routes_are_kept():
    assert offered("routes") - {*surface.routes()} == set()


@pytest.mark.parametrize("part", [surface.chart_values, surface.inventory])
def test_chart_values_and_inventory_variables_are_kept(part):
    assert offered(part.__name__)
    assert offered(part.__name__) - {*part()} == set()


@pytest.mark.needs("helm")
@pytest.mark.parametrize("values", [release["chart_examples"] for release in RELEASES if "chart_examples" in release])
def test_the_chart_accepts_the_values_of_a_release(values, tmp_path):
    assert rendered(tmp_path, *values).keys() >= {"StatefulSet/r-registry", "StatefulSet/r-gateway"}


@pytest.mark.slow
async def test_metrics_are_kept(tmp_path):
    async with (
        registry(tmp_path) as cluster,
        cluster.http() as peer,
        running(tmp_path / "single", registry=cluster) as single,
        group(tmp_path / "group", "a") as several,
    ):
        await single.drained()
        async with peer.session.get(f"{peer.url}/metrics") as answer:
            text = await answer.text()
        for zone in (single, several["a"]):
            async with zone.ask("GET", "/metrics", user="root") as answer:
                text += await answer.text()
    # Those of the process exist on Linux only.
    released = {name for name in offered("metrics") if name.startswith(surface.PROGRAMS)}
    assert {f"{name}_total" for name in released - surface.metrics(text)} <= surface.metrics(text)
