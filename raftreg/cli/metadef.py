"""`raftreg metadef`: manages metadata definitions, which describe the properties that images and flavors can have."""

from __future__ import annotations

import argparse
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, cast

from raftreg import errors
from raftreg.cli.connection import (
    DONE,
    Commands,
    WrongUsage,
    add_command,
    add_key,
    add_noun,
    call_registry,
    print_json,
    print_result,
    rows_table,
)
from raftreg.client.client import Client
from raftreg.client.definitions import Definition, Namespace
from raftreg.model import property_schemas
from raftreg.service import handwritten_files, mistakes
from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.service.printing import PlainTable
from raftreg.state.validators.definitions import check_definition, check_name
from raftreg.state.validators.values import Invalid

_EXAMPLES = """\
  raftreg metadef load /etc/glance/metadefs        the files that come with Glance
  raftreg metadef load my-properties.json --replace
  raftreg metadef list
  raftreg metadef show OS::Compute::Quota
  raftreg metadef delete OS::Compute::Quota
"""
_COLUMNS = ("namespace", "visibility", "properties", "objects", "tags")
_READ_ONLY = ("self", "schema", "created_at", "updated_at")
"""The fields that the Images API adds to its responses. `load` ignores them, so that a saved response can be loaded."""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "metadef", summary, _EXAMPLES)
    loading = add_command(
        verbs,
        "load",
        "create namespaces of metadata definitions from JSON files in Glance's format",
        _load,
        description="All files are checked before the first namespace is created. A namespace that exists and differs "
        "from its file is kept, unless you give --replace. The standard definitions are in Glance's package: see "
        "horizon.md in the manual.",
    )
    loading.add_argument("paths", metavar="PATH", nargs="+", type=Path, help="a file, or a directory with *.json files")
    loading.add_argument("--replace", action="store_true", help="replace namespaces that differ from their files")
    add_command(verbs, "list", "list all namespaces", _list)
    showing = add_command(verbs, "show", "print a namespace as JSON, in the format that `load` reads", _show)
    showing.add_argument("namespace", metavar="NAMESPACE", help="a name from `raftreg metadef list`")
    deleting = add_command(verbs, "delete", "delete a namespace and its contents", _delete)
    deleting.add_argument("namespace", metavar="NAMESPACE", help="a name from `raftreg metadef list`")
    add_key(deleting)
    declare_irreversible(deleting)


def _list(arguments: argparse.Namespace) -> int:
    metadefs = call_registry(arguments, lambda client: client.metadefs())
    return print_result(arguments, metadefs, _table(metadefs))


def _table(metadefs: dict[str, Namespace]) -> PlainTable:
    counted: tuple[Literal["properties", "objects", "tags"], ...] = ("properties", "objects", "tags")
    rows = [
        {
            "namespace": name,
            "visibility": metadef["definition"].get("visibility", "private"),
            **{part: len(metadef["definition"].get(part, ())) for part in counted},
        }
        for name, metadef in metadefs.items()
    ]
    return rows_table(_COLUMNS, rows)


def _show(arguments: argparse.Namespace) -> int:
    metadef = call_registry(arguments, lambda client: client.metadef(arguments.namespace))
    print_json({"namespace": metadef["namespace"], **metadef["definition"]})
    return DONE


def _delete(arguments: argparse.Namespace) -> int:
    with suppress(errors.NotFound):
        metadef = call_registry(arguments, lambda client: client.metadef(arguments.namespace))
        confirm(arguments, "This namespace is deleted in all zones:", _table({arguments.namespace: metadef}))
    result = call_registry(arguments, lambda client: client.set_metadef(arguments.namespace, None, key=arguments.key))
    line = f"{arguments.namespace}: {'deleted' if result['changed'] else 'there is no such namespace'}"
    return print_result(arguments, result, line)


# -- load ---------------------------------------------------------------------------------------------------------


def _load(arguments: argparse.Namespace) -> int:
    with mistakes.printed("raftreg"):
        definitions = _read(arguments.paths)
    done = call_registry(arguments, lambda client: _store_definitions(client, definitions, replace=arguments.replace))
    outcomes = [f"{name}: {outcome}" for name, outcome in done.items()]
    kept = "namespaces that were kept differ from their files; --replace replaces them"
    return print_result(arguments, done, *outcomes, kept if "kept" in done.values() else None)


async def _store_definitions(
    client: Client, definitions: dict[str, dict[str, Any]], *, replace: bool
) -> dict[str, str]:
    """Store metadata definitions in the registry, and return the outcome for each namespace.

    It is "created", "replaced", "unchanged", or "kept" if the stored namespace differs and `replace` is false.
    """
    known = await client.metadefs()
    done = {}
    for name, definition in definitions.items():
        before = known.get(name)
        if before is not None and (before["definition"] == definition or not replace):
            done[name] = "unchanged" if before["definition"] == definition else "kept"
            continue
        base_revision = 0 if before is None else before["revision"]
        await client.set_metadef(name, cast(Definition, definition), base_revision=base_revision)
        done[name] = "created" if before is None else "replaced"
    return done


def _read(paths: list[Path]) -> dict[str, dict[str, Any]]:
    """Return the definitions of all files by namespace. Raises WrongUsage, which names the file."""
    definitions: dict[str, dict[str, Any]] = {}
    for path in paths:
        files = sorted(path.glob("*.json")) if path.is_dir() else [path]
        if not files:
            raise WrongUsage(f"{path} has no *.json files")
        for file in files:
            try:
                name, definition = _read_file(file)
            except mistakes.ConfigError as error:
                raise WrongUsage(*error.args) from None
            if name in definitions:
                raise WrongUsage(f"{file}: another file has the namespace {name} too")
            definitions[name] = definition
    return definitions


def _read_file(file: Path) -> tuple[str, dict[str, Any]]:
    text = handwritten_files.read_text(file)
    document = handwritten_files.parse_json(text, file)
    with mistakes.in_file(file, lambda: handwritten_files.json_lines(text)):
        try:
            name, definition = _parse_definition(document)
        except (ValueError, RecursionError, Invalid) as error:
            raise mistakes.ConfigError(f"this is not a metadata definition: {error}") from None
        handwritten_files.check_value("namespace", name)
        for key, schema in property_schemas.schemas_in(definition):
            property_schemas.repair_schema(key, schema)
    return name, definition


def _parse_definition(document: Any) -> tuple[str, dict[str, Any]]:
    """Validate the JSON document of a metadata definition; return its namespace and definition. Raises Invalid."""
    if not isinstance(document, dict):
        raise Invalid("the file must contain a JSON object")
    definition = {"visibility": "public", **_writable_fields(document)}
    for part in ("objects", "tags", "resource_type_associations"):
        if isinstance(definition.get(part), list):
            definition[part] = [_writable_fields(item) for item in definition[part]]
    name = definition.pop("namespace", None)
    check_name(name, "namespace")
    check_definition(definition, name)
    return name, definition


def _writable_fields(value: Any) -> Any:
    """Return a dictionary without its read-only and null fields. Any other value is returned unchanged."""
    if not isinstance(value, dict):
        return value
    return {name: item for name, item in value.items() if name not in _READ_ONLY and item is not None}
