"""The benchmark's part `routes` covers every route and reading command, and never shows a failure as a fast row."""

import json
import shlex
from dataclasses import replace

import pytest

from ops.bench import report
from ops.bench.routes import commands, floods, gateway_forms, registry_forms, rig, run, timing
from ops.bench.routes.figures import Flooded, RouteFigures, Timing
from ops.bench.routes.forms import Form, NoForm, Untimed
from ops.bench.targets import BASELINE, Figures, Target
from raftreg.cli import main as raftreg
from zonegw.cli import main as zonegw

TIMED_COMMANDS = {
    name: arguments
    for name, arguments in (commands.READING | commands.ALSO_READING).items()
    if not isinstance(arguments, Untimed)
}


@pytest.mark.parametrize("api", run.APIS, ids=lambda api: api.program)
def test_each_route_is_timed_or_has_a_reason(api):
    assert api.entries.keys() <= api.operations.keys()
    assert len(api.uses()) + len(api.untimed()) == len(api.operations)


def with_route(tmp_path, path, method, **operation):
    document = json.loads(registry_forms.API.document.read_bytes())
    document["paths"][path] = {method: {"operationId": "new", "responses": {"200": {}, "404": {}}, **operation}}
    file = tmp_path / "openapi.json"
    file.write_text(json.dumps(document))
    return replace(registry_forms.API, document=file)


def test_a_new_route_is_built_from_its_document_with_a_full_page(tmp_path):
    parameters = [{"$ref": f"#/components/parameters/{name}"} for name in ("Zone", "Limit")]
    (use,) = with_route(tmp_path, "/new/{zone}", "get", parameters=parameters).uses()["new"]
    assert use.encode({"page": 1000}, {}).startswith(b"GET /new/zone0?limit=1000 HTTP/1.1")
    assert use.statuses == {200}


@pytest.mark.parametrize(
    ("operation", "lacking"),
    [
        ({"requestBody": {"required": True}}, "a body"),
        ({"parameters": [{"name": "colour", "in": "path", "required": True}]}, "a value for colour"),
        ({"parameters": [{"name": "colour", "in": "query", "required": True}]}, "a value for colour"),
        ({"responses": {"409": {}}}, "a status"),
    ],
)
def test_a_new_route_that_can_not_be_built_needs_an_entry(tmp_path, operation, lacking):
    with pytest.raises(NoForm, match=f"POST /new needs {lacking}: give new an entry"):
        with_route(tmp_path, "/new", "post", **operation).uses()


@pytest.mark.parametrize("name", TIMED_COMMANDS)
def test_the_arguments_of_a_timed_command_are_valid(name):
    program, *words = name.split()
    arguments = shlex.split(TIMED_COMMANDS[name].replace("$cursor", "1.1"))
    _, unknown = {"raftreg": raftreg, "zonegw": zonegw}[program].parser().parse_known_args([*words, *arguments])
    assert unknown == []


def test_the_costliest_form_of_each_route_is_flooded_and_never_a_failed_one():
    first, second, *_ = registry_forms.API.uses()["listImages"]
    show = registry_forms.cheapest()
    timed = [
        (first, Timing("", "", {10: 0.5, 100: 1.0})),
        (second, Timing("", "", {10: 0.1, 100: 2.0})),
        (gateway_forms.cheapest(), Timing("", "", error="404")),
        (show, Timing("", "", {10: 0.2, 100: 0.2})),
    ]
    assert [use for use, _ in run.costliest(timed, 10)] == [second, show]


def test_the_worst_rows_come_first(capsys):
    routes = [Timing("cheap", "", {1: 0.001}), Timing("costly", "", {1: 2.0}), Timing("broken", "", error="500")]
    good = Flooded("steady", "", 1, peak_per_s=10, per_s=9, wait_s=1, usual_wait_s=1, memory_mib=1, failures={})
    flooded = [good, replace(good, what="slowed", per_s=5), replace(good, what="unfair", wait_s=70)]
    report.show(Figures(routes=RouteFigures(routes=routes, floods=flooded)))
    rows = {line.split()[0]: line for line in capsys.readouterr().out.splitlines() if line.strip()}
    names = ["broken", "costly", "cheap", "unfair", "slowed", "steady"]
    assert [name for name in rows if name in names] == names
    assert "FAILED" in rows["broken"]


def test_the_page_gets_the_ratios_without_the_earlier_release_and_keeps_its_other_parts(tmp_path):
    page = tmp_path / "performance.md"
    page.write_text(f"{report.BEGIN}throughput{report.END}{report.BEGIN_ROUTES}old{report.END}")
    targets = [Target("a flood", 0.9, 0.7, True), Target(f"a page ÷ {BASELINE}", 0.4, 0.5, False)]
    report.write(Figures(route_targets=targets), "this run", page)
    assert "| a flood | 0.9 |" in page.read_text()
    assert "a page" not in page.read_text()
    assert page.read_text().startswith(f"{report.BEGIN}throughput{report.END}")


@pytest.mark.release
@pytest.mark.timeout(900)
async def test_each_form_and_command_gets_its_expected_response_from_real_servers():
    uses = [use for api in run.APIS for forms in api.uses().values() for use in forms]
    uses += [use for _, use in gateway_forms.client_lists()]
    async with rig.running(2000) as servers:

        async def error_of(use):
            return (await timing.row([servers], "", "", lambda: timing.time_use([servers], use, repeats=1))).error

        errors = [(await commands.time_command([servers], *command)).error for command in TIMED_COMMANDS.items()]
        errors += [await error_of(use) for use in uses]
        assert [error for error in errors if error] == []

        unknown = registry_forms.API.use("showZone", Form(path={"zone": "unknown"}))
        assert (await error_of(unknown)).startswith("404 for GET")
        flooded = await floods.measure(servers, unknown, floods.Period(0, 1), usual_s=1)
        assert (flooded.per_s, flooded.to_peak) == (0, 0)
