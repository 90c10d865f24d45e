"""The interface that the last release's manual shows is still there, except for the removals in the changelog."""

import json

import pytest

from ops.soak.releases import PREVIOUS
from tests.formats import freeze, surface
from tests.harness.gateway import running
from tests.harness.group import group
from tests.harness.helm import rendered
from tests.harness.registry import registry

RELEASED = json.loads((freeze.HERE / PREVIOUS / "surface.json").read_text())

# What that manual calls former or deprecated.
REMOVED_FLAGS = {("raftreg peer replace", flag) for flag in ("--peer", "--after", "--offline")}
REMOVED_METRICS = {
    "raftreg_digest_mismatches",
    "raftreg_scrub_passes",
    "zonegw_reoffered",
    "zonegw_reoffers_missing",
    "zonegw_sessions_lost",
}
REMOVED_NAMES = {"raftreg.client:Client.fates", "raftreg.client:SyncClient.fates"}


def test_commands_and_flags_are_kept():
    now = surface.commands()
    released = {(name, flag) for name, flags in RELEASED["commands"].items() for flag in flags.split()}
    assert {(name, flag) for name, flag in released if flag not in now.get(name, ())} == REMOVED_FLAGS


@pytest.mark.parametrize("part", [surface.routes, surface.keys, surface.chart_values, surface.inventory])
def test_routes_settings_chart_values_and_inventory_variables_are_kept(part):
    assert RELEASED[part.__name__]
    assert {*RELEASED[part.__name__]} - {*part()} == set()


@pytest.mark.needs("helm")
def test_the_chart_accepts_the_released_values(tmp_path):
    assert rendered(tmp_path, *RELEASED["chart_examples"]).keys() >= {"StatefulSet/r-registry", "StatefulSet/r-gateway"}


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
    released = {name for name in RELEASED["metrics"] if name.startswith(surface.PROGRAMS)}
    assert released - surface.metrics(text) == REMOVED_METRICS


def takes_the_same_calls(before, now):
    positional = [[name.strip("=") for name in names if name[0] != "*"] for names in (before, now)]
    named = [{name.strip("*=") for name in names} for names in (before, now)]
    required = [{name.strip("*") for name in names if name[-1] != "="} for names in (before, now)]
    return positional[1][: len(positional[0])] == positional[0] and named[0] <= named[1] and required[1] <= required[0]


def test_public_names_take_the_same_calls():
    now = surface.names()
    assert RELEASED["names"].keys() - now.keys() == REMOVED_NAMES
    changed = {
        name: f"was ({before}), is {now[name]}"
        for name, before in RELEASED["names"].items()
        if name in now and not takes_the_same_calls(before.split(), now[name])
    }
    assert changed == {}
