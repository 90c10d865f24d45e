"""The generated parts of the reference pages. Each function yields blocks of Markdown."""

import argparse
import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from typing import Any

import yaml

from chaos.checkout import ROOT
from ops.docs import metrics, openapi
from ops.docs.markup import codes, fenced, prose, table
from ops.package.manuals import PARSERS, commands_of
from raftreg import client
from raftreg import errors as peer_errors
from raftreg.cli import keys as peer_keys
from raftreg.client.prefetched import PrefetchedIds
from raftreg.client.synchronous import SyncPrefetchedIds
from zonegw import errors as gateway_errors
from zonegw.access.policy import DEFAULTS
from zonegw.cli import keys as gateway_keys

_SIGNATURE_COLUMNS = 90


def pages() -> dict[str, str]:
    """The generated Markdown, by the page below docs/ that it continues."""
    blocks = {
        "configuration.md": _settings(),
        **{f"reference/{program}.md": _command(parser(), program) for program, parser in PARSERS.items()},
        "reference/metrics.md": metrics.page(),
        "reference/alerts.md": _alerts(),
        "reference/errors.md": _errors(),
        "reference/registry-api.md": openapi.page(openapi.document("raftreg")),
        "reference/images-api.md": openapi.page(openapi.document("zonegw")),
        "reference/python-client.md": _client(),
    }
    return {page: "\n\n".join(filter(None, parts)) + "\n" for page, parts in blocks.items()}


def _command(parser: argparse.ArgumentParser, name: str) -> Iterator[str]:
    commands = commands_of(parser)
    yield f"{'#' * len(name.split())} {name}" if " " in name else ""
    yield prose(parser.description)
    formatter = argparse.HelpFormatter(name, width=_SIGNATURE_COLUMNS)
    formatter.add_usage(None, parser._actions, parser._mutually_exclusive_groups, prefix="")
    yield "" if commands else fenced("text", re.sub(r"\x1b\[[\d;]*m", "", formatter.format_help()))
    rows = []
    for action in parser._actions:
        if action.dest != "help" and action.help != argparse.SUPPRESS and action.nargs != argparse.PARSER:
            value = "" if action.nargs == 0 else action.metavar or action.dest.upper()
            choices = f" ({codes(action.choices)})" if action.choices else ""
            words = f"{', '.join(action.option_strings)} {value}".strip()
            rows.append((f"`{words}`", prose((action.help or "") % vars(action)) + choices))
    yield table(("argument", "meaning"), rows)
    yield fenced("text", parser.epilog) if parser.epilog else ""
    for word, command in sorted(commands.items()):
        yield from _command(command, f"{name} {word}")


def _settings() -> Iterator[str]:
    # Gateways come first: where both files have a table, the guide links to theirs.
    for file, sections in (("zonegw.toml", gateway_keys.sections()), ("raftreg.toml", peer_keys.sections())):
        yield f"## {file}"
        for section in sorted(sections, key=lambda section: section.key.strip("[]")):
            store = re.match(r'With `type = "(\w+)', section.meaning)
            label = f' {{data-toc-label="stores: {store[1]}"}}' if store else ""
            yield from (section.key and f"### `[{section.key}]`{label}", prose(section.meaning))
            rows = []
            for key in section.entries:
                default = "**Required.**" if key.required else key.default and f"*Default:* `{key.default}`"
                rows.append((f"`{key.name}`", f"{prose(key.meaning)}<br>*Value:* {prose(key.type)}. {default}"))
            yield table(("key", "meaning"), rows)
    yield from ("## Default policy", "The table `[policy]` of `zonegw.toml` overrides these rules.")
    yield table(("action", "rule"), ((f"`{action}`", f"`{rule or '@'}`") for action, rule in sorted(DEFAULTS.items())))


def _alerts() -> Iterator[str]:
    (group,) = yaml.safe_load((ROOT / "ops/deploy/prometheus/rules.yml").read_bytes())["groups"]
    yield "## Alerts"
    for rule in group["rules"]:
        if "alert" in rule:
            yield from _alert(rule)
    yield "## Recorded series"
    for rule in group["rules"]:
        if "record" in rule:
            yield from (f"`{rule['record']}`:", fenced("promql", rule["expr"]))


def _alert(rule: dict[str, Any]) -> Iterator[str]:
    """Yield the reference's section on one alert rule: its meaning, severity, timing and expression."""
    notes = rule["annotations"]
    summary = re.sub(
        r"\{\{ (?:or )?\$(?:labels\.)?(\w+).*?\}\}", lambda found: f"`{found[1].upper()}`", notes["summary"]
    )
    timing = f"It fires after {rule['for']}"
    if "keep_firing_for" in rule:
        timing += f", and ends {rule['keep_firing_for']} after the repair"
    runbook = f"[Runbook](../guide/{notes['runbook_url'].rpartition('/')[2]})"
    yield f"### {rule['alert']}"
    yield f"{prose(summary)} Severity: **{rule['labels']['severity']}**. {timing}. {runbook}"
    yield fenced("promql", rule["expr"])


def _errors() -> Iterator[str]:
    for title, module in (("Registry", peer_errors), ("Gateway", gateway_errors)):
        kinds = [kind for kind in vars(module).values() if hasattr(kind, "http_status")]
        rows = []
        for kind in sorted(kinds, key=lambda kind: (kind.http_status, kind.code)):
            name = f"`{kind.__name__}` (`{kind.__base__.__name__}`)" if module is peer_errors else ""
            meaning = prose((kind.__doc__ or "").partition("\n\n")[0]) + " **Indefinite.**" * (not kind.definite)
            rows.append((f"`{kind.code}`", str(kind.http_status), name, meaning))
        yield from (f"## {title} errors", table(("code", "status", "exception (base class)", "meaning"), rows))
        if module is peer_errors:
            further = set(openapi.document("raftreg")["components"]["schemas"]["ErrorCode"]["enum"])
            further -= {kind.code for kind in kinds}
            messages = dict(reversed(list(_messages())))
            yield "These codes have no exception of their own. The client raises the general one for the HTTP status."
            examples = ((f"`{code}`", messages[code]) for code in sorted(further))
            yield table(("code", "meaning or example message"), examples)


def _messages() -> Iterator[tuple[str, str]]:
    """Code and text of each `Refused(CODE, MESSAGE)`, `Error(MESSAGE, code=CODE)` and error class of the registry."""
    sources = (file.read_text(encoding="utf-8") for file in sorted((ROOT / "raftreg").rglob("*.py")))
    for node in (
        node for text in sources if re.search(r'Refused\(|code ?= ?"', text) for node in ast.walk(ast.parse(text))
    ):
        match node:
            case ast.ClassDef(body=[_, ast.Assign([ast.Name("code")], ast.Constant(code)), *_]):
                yield str(code), prose(ast.get_docstring(node))
            case (
                ast.Call(func=ast.Name("Refused"), args=[ast.Constant(code), message])
                | ast.Call(args=[message], keywords=[ast.keyword("code", ast.Constant(code)), *_])
            ) if isinstance(message, ast.Constant | ast.JoinedStr):
                parts = getattr(message, "values", [message])
                yield str(code), prose("".join(str(p.value) if isinstance(p, ast.Constant) else "…" for p in parts))


def _client() -> Iterator[str]:
    others = [getattr(client.client, name) for name in client.client.__all__ if name != "Client"]
    for value in (client.Client, client.SyncClient, PrefetchedIds, SyncPrefetchedIds, *others):
        if not value.__module__.startswith("raftreg"):
            continue
        yield f"## {value.__name__}"
        if inspect.isfunction(value):
            yield from _function(value)
            continue
        yield from _docstring(value)
        yield from _docstring(client.requests.Requests) if value is client.Client else ()
        fields = [node for node in _source(value).body if isinstance(node, ast.AnnAssign)]
        yield fenced("python", "\n".join(map(ast.unparse, fields))) if fields else ""
        for name, member in inspect.getmembers(value):
            function = getattr(member, "fget", member)
            is_ours = hasattr(function, "__code__") and function.__code__.co_filename.startswith(str(ROOT / "raftreg"))
            is_repeated = value is client.SyncClient and hasattr(function, "__wrapped__")
            if is_ours and not is_repeated and (name == "__init__" or not name.startswith("_")):
                yield from (f"### `{value.__name__}.{name}`", *_function(function))


def _source(value: Any) -> Any:
    return ast.parse(textwrap.dedent(inspect.getsource(value))).body[0]


def _function(function: Any) -> Iterator[str]:
    lines = textwrap.dedent(inspect.getsource(function)).splitlines()[: _source(function).body[0].lineno - 1]
    yield fenced("python", re.sub(r" *# (fmt|noqa|type):.*", "", "\n".join(lines)).removesuffix(":"))
    yield from _docstring(function)


def _docstring(value: Any) -> Iterator[str]:
    for part in inspect.cleandoc(value.__doc__ or "").split("\n\n"):
        yield fenced("text", textwrap.dedent(part)) if re.search(r"(?m)^  |\S   ", part) else prose(part)
