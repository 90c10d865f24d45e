"""What releases have offered to programs and operators is still there."""

import json
import pkgutil
import subprocess
import sys
from importlib import import_module

import pytest

from raftreg import aliases as of_raftreg
from raftreg.service import mistakes
from tests.formats import freeze, surface
from tests.harness.gateway import running
from tests.harness.group import group
from tests.harness.helm import rendered
from tests.harness.registry import registry
from zonegw import aliases as of_zonegw

RELEASES = [json.loads(file.read_text()) for file in sorted(freeze.HERE.glob("*/surface.json"))]
# Modules that were never public, and whose work no other one has taken over.
WITHOUT_SUCCESSOR = {"zonegw.config_checks"}
# 922449c has put other parameters before those with `*`, and its order stands.
BY_NAME_NOW = {
    "raftreg.endpoints:Endpoints": "urls *clock=",
    "raftreg.client_requests:Attempt": "method path params data headers answered= *sent= *silent=",
}

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated. use :DeprecationWarning")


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


def test_each_key_is_known_or_accepted_with_a_warning():
    for program, key in map(str.split, offered("keys") - {*surface.keys()}):
        table, _, name = key.partition(".")
        with mistakes.collected() as warnings:
            found = (of_raftreg if program == "raftreg" else of_zonegw).settings({table: {name: 1}})
        assert name not in found.document[table], f"add {key} to {program}/aliases.py"
        assert warnings[0].startswith(key)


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
    assert {name for name in offered("metrics") if name.startswith(surface.PROGRAMS)} - surface.metrics(text) == set()
    values = dict(line.split() for line in text.splitlines() if line.count(" ") == 1)
    for name in (*of_raftreg.METRICS, *of_zonegw.METRICS):
        assert values[name] == values[f"{name}_total"]


def test_modules_stay_importable():
    """If this fails, add the module to MOVED in the program's aliases.py."""
    for name in offered("modules") - WITHOUT_SUCCESSOR:
        assert import_module(name).__name__ == name


@pytest.mark.parametrize("aliases", [of_raftreg, of_zonegw], ids=surface.PROGRAMS)
def test_each_alias_leads_somewhere(aliases):
    for place in " ".join(aliases.MOVED.values()).split():
        assert (
            pkgutil.resolve_name(place if place.startswith("raftreg.") else f"{aliases.__package__}.{place}")
            is not None
        )


@pytest.mark.parametrize("aliases", [of_raftreg, of_zonegw], ids=surface.PROGRAMS)
def test_each_former_name_gives_the_renamed_object(aliases):
    for old, new in aliases.MOVED.items():
        if ":" in old:
            renamed = pkgutil.resolve_name(new if new.startswith("raftreg.") else f"{aliases.__package__}.{new}")
            former = pkgutil.resolve_name(f"{aliases.__package__}.{old}")
            # A property may build its function anew on each access.
            assert getattr(former, "__code__", former) is getattr(renamed, "__code__", renamed), old


def takes_the_same_calls(before, now):
    positional = [[one.strip("=") for one in each if one[0] != "*"] for each in (before, now)]
    named = [{one.strip("*=") for one in each} for each in (before, now)]
    required = [{one.strip("*") for one in each if one[-1] != "="} for each in (before, now)]
    return positional[1][: len(positional[0])] == positional[0] and named[0] <= named[1] and required[1] <= required[0]


def test_public_names_take_the_same_calls():
    broken = []
    for name, before in (item for release in RELEASES for item in release["names"].items()):
        try:
            now = surface.parameters(pkgutil.resolve_name(name))
        except AttributeError:
            now = None
        if now is None or not takes_the_same_calls(BY_NAME_NOW.get(name, before).split(), now):
            broken.append(f"{name}: was ({before}), is {now}")
    assert not broken, "\n".join(broken)


@pytest.mark.slow
def test_a_program_with_old_imports_runs_and_is_told_the_new_ones():
    program = """
from raftreg.client import Client
from raftreg import wire
from raftreg.endpoints import *
from raftreg.state_numbers import *
from raftreg.state_keys import once
assert allocate_ids and once
from raftreg.backup import Backup, file
assert wire.pack(1) == bytes([1]) and Endpoint and Backup is file.Backup and not hasattr(wire, "nothing")
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    assert "raftreg.wire.pack is deprecated: use raftreg.protocol.wire.pack" in ended.stderr
    assert "Client" not in ended.stderr
