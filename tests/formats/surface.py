"""What a release offers to programs. As a script, it prints that for the release on PYTHONPATH."""

import argparse
import ast
import contextlib
import dataclasses
import inspect
import json
import re
import typing
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from unittest import mock

PROGRAMS = ("raftreg", "zonegw")
# The modules whose names the manual calls public, or that of 32406e3 did.
_PUBLIC = re.compile(r"raftreg\.(client|errors|protocol|wire|endpoints|feed_filter)")
_METHODS = {"get", "head", "put", "post", "patch", "delete"}


def _directory(program):
    return Path(import_module(program).__file__).parent


def commands():
    """The flags of each command."""
    found = {}

    def note(parser, *_):
        left = [(parser.prog, parser)]
        for name, one in left:
            found[name] = sorted(one._option_string_actions)
            verbs = [action.choices for action in one._actions if action.nargs == argparse.PARSER]
            left += [(f"{name} {verb}", child) for choices in verbs for verb, child in choices.items()]
        raise SystemExit

    for program in PROGRAMS:
        module = import_module(f"{program}.cli.main" if (_directory(program) / "cli").is_dir() else f"{program}.cli")
        with (
            mock.patch.object(argparse.ArgumentParser, "parse_args", note),
            mock.patch("os.umask"),
            contextlib.suppress(SystemExit),
        ):
            if hasattr(module, "parser"):  # the help of later releases only lists the commands
                note(module.parser())
            module.main(["--help"])
    return found


def routes():
    documents = {name: json.loads(next(_directory(name).rglob("openapi.json")).read_text()) for name in PROGRAMS}
    return sorted(
        f"{name} {method.upper()} {re.sub('{.*?}', '{}', path)}"
        for name, document in documents.items()
        for path, item in document["paths"].items()
        for method in _METHODS.intersection(item)
    )


def keys():
    """The keys of both configuration files."""
    from raftreg.config import PeerConfig
    from raftreg.service.settings import keys_of
    from zonegw.access.policy import DEFAULTS
    from zonegw.config import stores
    from zonegw.config.gateway import Config

    def below(hint, prefix):
        if dataclasses.is_dataclass(hint):
            hints = typing.get_type_hints(hint)
            for key, field in keys_of(hint).items():
                yield prefix + key
                yield from below(hints[field.name], f"{prefix}{key}.")
        for inner in typing.get_args(hint):
            yield from below(inner, prefix)

    kinds = [kind for name, kind in vars(stores).items() if name.endswith("Config")]
    of_stores = [key for kind in kinds for key in below(kind, "zonegw stores.")]
    return sorted(
        {
            *below(PeerConfig, "raftreg "),
            *below(Config, "zonegw "),
            *of_stores,
            *(f"zonegw policy.{a}" for a in DEFAULTS),
        }
    )


def chart_values() -> list[str]:
    """The path of each value in the Helm chart's schema, with its type or with each of its choices."""
    schema = json.loads((_directory("raftreg").parent / "ops/helm/values.schema.json").read_text())

    def below(node: dict[str, typing.Any], path: str) -> Iterator[str]:
        node = schema["definitions"][node["$ref"].rpartition("/")[2]] if "$ref" in node else node
        kinds = node.get("enum", node.get("type", []))
        yield from (f"{path or '.'} {kind}" for kind in ([kinds] if isinstance(kinds, str) else kinds))
        children = [(f".{name}", child) for name, child in node.get("properties", {}).items()]
        children += [("", part) for part in node.get("allOf", ())]
        for step, child in (*children, ("[]", node.get("items")), (".*", node.get("additionalProperties"))):
            if isinstance(child, dict):
                yield from below(child, path + step)

    return sorted(below(schema, ""))


def chart_examples() -> list[str]:
    """The chart's defaults, and the guide's files of values."""
    from ops.dev.guide_pages import chart_example
    from tests.harness.helm import CHART

    examples = [chart_example(f"{name}.yaml") for name in ("hub", "ams", "production", "operations")]
    return [(CHART / "values.yaml").read_text(), *examples]


def inventory() -> list[str]:
    """The groups of an Ansible inventory, and its variables with their types. Only the plugin's constants are
    evaluated, because Ansible is in another environment."""
    plugin = ast.parse((_directory("raftreg").parent / "ops/ansible/plugins/action/plan.py").read_text())
    plugin.body = [node for node in plugin.body if isinstance(node, ast.Assign | ast.AnnAssign)]
    exec(ast.unparse(plugin), found := {"re": re, "Any": typing.Any})
    variables = (f"raftreg_{name} {kind.__name__}" for name, kind in found["VARIABLES"].items())
    return [found["PEERS"], found["GATEWAYS"], *sorted(variables)]


def modules():
    files = (file.relative_to(_directory(name).parent) for name in PROGRAMS for file in _directory(name).rglob("*.py"))
    return sorted(".".join(file.with_suffix("").parts).removesuffix(".__init__") for file in files)


def parameters(value):
    """Of a function or class, with `=` if they are optional, and `*` if they can't be passed by position."""
    try:
        found = (
            inspect.signature(value).parameters.values() if inspect.isfunction(value) or inspect.isclass(value) else ()
        )
    except ValueError:
        return []
    return [
        "*" * (one.kind is one.KEYWORD_ONLY) + one.name + "=" * (one.default is not one.empty)
        for one in found
        if one.kind not in (one.VAR_KEYWORD, one.VAR_POSITIONAL)
    ]


def names():
    """The parameters of each public name, by MODULE:NAME and MODULE:CLASS.NAME."""
    found = {}
    for module in map(import_module, filter(_PUBLIC.match, modules())):
        defined = [*vars(module).get("__all__", ())]
        for node in ast.parse(inspect.getsource(module)).body:
            targets = getattr(node, "targets", [getattr(node, "target", None)])
            defined += [getattr(node, "name", "_"), *(one.id for one in targets if isinstance(one, ast.Name))]
        for name in (name for name in defined if not name.startswith("_")):
            value = getattr(module, name)
            found[f"{module.__name__}:{name}"] = parameters(value)
            for member in vars(value) if inspect.isclass(value) else ():
                if not member.startswith("_"):
                    found[f"{module.__name__}:{name}.{member}"] = parameters(getattr(value, member))
    return found


def metrics(text):
    """The names in an answer of /metrics, without the `_created` series of the Prometheus library."""
    return {line.split()[2] for line in text.splitlines() if line.startswith("# TYPE") and "_created " not in line}


if __name__ == "__main__":
    parts = (commands, routes, keys, chart_values, chart_examples, inventory, modules, names)
    print(json.dumps({part.__name__: part() for part in parts}))
