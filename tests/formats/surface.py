"""The interface that a release's manual shows. As a script, it prints that for the release on PYTHONPATH."""

import argparse
import ast
import dataclasses
import inspect
import json
import pkgutil
import re
import typing
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

PROGRAMS = ("raftreg", "zonegw")
# What docs/python.md calls public, beside the package `raftreg.client` and the errors.
_TYPE_MODULES = [f"raftreg.client.{name}" for name in ("client", "arguments", "records", "results", "status")]
_ITERATORS = ("raftreg.client.prefetched:PrefetchedIds", "raftreg.client.synchronous:SyncPrefetchedIds")
_METHODS = {"get", "head", "put", "post", "patch", "delete"}


def _directory(program):
    return Path(import_module(program).__file__).parent


def commands():
    """The flags of each command."""
    found = {}
    left = [(program, import_module(f"{program}.cli.main").parser()) for program in PROGRAMS]
    for name, parser in left:
        found[name] = sorted(parser._option_string_actions)
        verbs = [action.choices for action in parser._actions if action.nargs == argparse.PARSER]
        left += [(f"{name} {verb}", child) for choices in verbs for verb, child in choices.items()]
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


def parameters(value):
    """Of a function or class, with `=` if they are optional, and `*` if they can't be passed by position.

    The keys of a TypedDict count as optional keyword arguments.
    """
    if typing.is_typeddict(value):
        return [f"*{key}=" for key in value.__annotations__]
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


def _exported(module):
    """The names in a module's `__all__`, or else the public names that it defines."""
    if hasattr(module, "__all__"):
        return module.__all__
    defined = []
    for node in ast.parse(inspect.getsource(module)).body:
        targets = getattr(node, "targets", [getattr(node, "target", None)])
        defined += [getattr(node, "name", "_"), *(target.id for target in targets if isinstance(target, ast.Name))]
    return [name for name in defined if not name.startswith("_")]


def _members(value):
    """The public methods and attributes of a class, including those that it inherits from the registry's classes."""
    bases = [base for base in value.__mro__ if base.__module__.startswith("raftreg")] if inspect.isclass(value) else []
    return sorted({name for base in bases for name in vars(base) if not name.startswith("_")})


def names():
    """The parameters of each public name, by MODULE:NAME and MODULE:CLASS.NAME."""
    client, errors = import_module("raftreg.client"), import_module("raftreg.errors")
    exported = [f"raftreg.client:{name}" for name in client.__all__]
    exported += [f"raftreg.errors:{name}" for name in _exported(errors) if inspect.isclass(getattr(errors, name))]
    for module in _TYPE_MODULES:
        exported += [f"{module}:{name}" for name in _exported(import_module(module)) if name not in client.__all__]
    found = {}
    for name in (*exported, *_ITERATORS):
        value = pkgutil.resolve_name(name)
        found[name] = parameters(value)
        found |= {f"{name}.{member}": parameters(getattr(value, member)) for member in _members(value)}
    return found


def metrics(text):
    """The names in an answer of /metrics, without the `_created` series of the Prometheus library."""
    return {line.split()[2] for line in text.splitlines() if line.startswith("# TYPE") and "_created " not in line}


if __name__ == "__main__":
    parts = (commands, routes, keys, chart_values, chart_examples, inventory, names)
    print(json.dumps({part.__name__: part() for part in parts}))
