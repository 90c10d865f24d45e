"""The generated reference has everything that the programs offer, as `tests.formats.surface` finds it."""

import json
import re

import pytest

from chaos.checkout import ROOT
from ops.docs import openapi, reference, site
from raftreg.client import Client, SyncClient
from tests.formats import surface

pytestmark = pytest.mark.slow
APIS = {"raftreg": "reference/registry-api.md", "zonegw": "reference/images-api.md"}


@pytest.fixture(scope="module")
def pages():
    return reference.pages()


def sections(text):
    """Each heading with the text up to the next one. The first heading is empty."""
    parts = ["", *re.split(r"(?m)^##+ (.+)", text)]
    return list(zip(parts[::2], parts[1::2], strict=True))


def rows(text):
    return set(re.findall(r"(?m)^\| `(.+?)`", text))


@pytest.mark.release
def test_each_generated_part_has_its_page(pages):
    assert {site.place(page) for page in site.DOCS.rglob("*.md") if site.GENERATED in page.read_text()} == set(pages)


def test_every_command_is_there_with_its_flags(pages):
    found = {title or name: text for name in APIS for title, text in sections(pages[f"reference/{name}.md"])}
    missing = {
        (command, flag)
        for command, flags in surface.commands().items()
        for flag in set(flags) - {"-h", "--help", *re.findall(r"-[\w-]+", " ".join(rows(found[command])))}
    }
    assert missing == set()


def test_every_setting_is_there(pages):
    found, program = set(), ""
    for title, text in sections(pages["configuration.md"]):
        if title.endswith(".toml"):
            program, title = title.removesuffix(".toml"), ""
        if title == "Default policy":
            program, title = "zonegw", "policy"
        table = title.partition(" ")[0].strip("`[]").removesuffix(".PROJECT")
        found |= {f"{program} " + f"{table}.{key}".strip(".") for key in ("", *rows(text))}
    assert set(surface.keys()) - found == set()


def test_every_metric_that_was_released_or_that_the_source_names_is_there(pages):
    released = [json.loads(file.read_text())["metrics"] for file in ROOT.glob("tests/formats/*/surface.json")]
    names = {name for metrics in released for name in metrics if name.startswith(surface.PROGRAMS)}
    sources = [file.read_text() for program in APIS for file in (ROOT / program).rglob("*.py")]
    names |= set(re.findall(r'"((?:raftreg|zonegw)_\w+_\w+)"', "".join(s for s in sources if "prometheus_client" in s)))
    found = rows(pages["reference/metrics.md"])
    assert len(names) > 150
    assert {name for name in names if not {name, f"{name}_total"} & found} == set()
    for row in ("`raftreg_servers` | gauge by `zone`, `state`", "`zonegw_fetches_total` | counter by `outcome`"):
        assert row in pages["reference/metrics.md"]


def test_every_alert_is_there(pages):
    rules = (ROOT / "ops/deploy/prometheus/rules.yml").read_text()
    assert re.findall(r"(?m)^### (.+)", pages["reference/alerts.md"]) == re.findall(r"- alert: (\w+)", rules)


def test_every_error_code_is_there(pages):
    for program, (_, text) in zip(APIS, sections(pages["reference/errors.md"])[1:], strict=True):
        assert set(openapi.document(program)["components"]["schemas"]["ErrorCode"]["enum"]) <= rows(text)


def test_every_error_argument_setting_and_metric_has_a_text(pages):
    for page in set(pages) - {*APIS.values(), "reference/alerts.md", "reference/python-client.md"}:
        entries = re.findall(r"(?m)^\| `.+", pages[page])
        texts = {entry: re.split(r"<br>|\*\*Indefinite", entry.rpartition(" | ")[2])[0] for entry in entries}
        assert texts, page
        assert [entry for entry, text in texts.items() if " | " not in entry or not text.strip(" |…")] == []


def test_every_route_and_field_is_there(pages):
    routes = [f"{name} {route}" for name, page in APIS.items() for route in re.findall(r"### (\w+ /\S*)", pages[page])]
    assert set(surface.routes()) <= {re.sub(r"\\{.*?}", "{}", route) for route in routes}
    for program, page in APIS.items():
        nodes = []
        json.loads(json.dumps(openapi.document(program)), object_hook=lambda node, to=nodes: to.append(node) or node)
        fields = {name for node in nodes if node.get("type") == "object" for name in node.get("properties", ())}
        fields |= {node["name"] for node in nodes if "in" in node and "schema" in node}
        assert {name for name in fields if f"{name}` |" not in pages[page]} == set()


def test_every_method_of_the_clients_is_there(pages):
    methods = {name for kind in (Client, SyncClient) for name in dir(kind) if not name.startswith("_")}
    assert methods - set(re.findall(r"Client\.(\w+)`\n", pages["reference/python-client.md"])) == set()
