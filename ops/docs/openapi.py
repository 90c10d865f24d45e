"""The reference of an HTTP API, from its OpenAPI document."""

import json
import re
from collections.abc import Iterator
from typing import Any

from chaos.checkout import ROOT
from ops.docs.markup import codes, prose, table

Node = dict[str, Any]
_BOUNDS = ("default", "format", "minimum", "maximum", "maxLength", "maxItems", "pattern")
_HEADS = ("type", "meaning")


def document(program: str) -> Node:
    return dict(json.loads((ROOT / program / "api" / "openapi.json").read_bytes()))


def page(program: str) -> Iterator[str]:
    api = document(program)
    shared = api["components"]
    yield prose(api["info"]["description"])
    for scheme in shared["securitySchemes"].values():
        yield f"**Authentication:** `{scheme.get('name', scheme['type'])}`. {_meaning(scheme)}"
    for tag in api["tags"]:
        yield from (f"## Routes: {tag['name']}", _meaning(tag))
        for path, item in api["paths"].items():
            for method, operation in item.items():
                if isinstance(operation, dict) and operation["tags"][0] == tag["name"]:
                    label = re.sub(r'["`{}]', "", operation["summary"])
                    yield f'### {method.upper()} {prose(path)} {{data-toc-label="{label}"}}'
                    yield from _operation(operation, item.get("parameters", []), shared)
    yield "## Common responses"
    for name, response in shared["responses"].items():
        yield from (f"#### {name} {{#responses-{name}}}", _meaning(response), _content(response))
    yield "## Response headers"
    yield table(
        ("header", *_HEADS), ((f"`{n}`", _type(h["schema"]), _meaning(h)) for n, h in shared["headers"].items())
    )
    yield "## Schemas"
    for name, schema in sorted(shared["schemas"].items()):
        yield from (f"#### {name} {{#schemas-{name}}}", _meaning(schema))
        yield from (f"Type: {_type(schema)}." if _type(schema) != "object" else "", _field_table(schema))


def _operation(operation: Node, inherited: list[Node], shared: Node) -> Iterator[str]:
    yield f"{prose(operation['summary'])}. {_meaning(operation)}"
    rows = []
    for given in (*inherited, *operation.get("parameters", ())):
        parameter = shared["parameters"][given["$ref"].rpartition("/")[2]] if "$ref" in given else given
        place = parameter["in"] + ", required" * parameter.get("required", False)
        rows.append((f"`{parameter['name']}`", f"{place}: {_type(parameter['schema'])}", _meaning(parameter)))
    yield table(("parameter", *_HEADS), rows)
    if body := operation.get("requestBody"):
        yield f"**Request body:** {_meaning(body)} {_content(body)}"
    responses = operation["responses"].items()
    yield from (f"**{status}:** {_meaning(own)} {_content(own)}" for status, own in responses if "$ref" not in own)
    if common := [f"[{status}]({_anchor(response)})" for status, response in responses if "$ref" in response]:
        yield f"**Other responses:** {', '.join(common)}"


def _meaning(node: Node) -> str:
    return prose(node.get("description"))


def _anchor(reference: Node) -> str:
    return "#" + "-".join(reference["$ref"].split("/")[2:4])


def _content(message: Node) -> str:
    media: dict[tuple[str, str], list[str]] = {}
    for name, content in message.get("content", {}).items():
        schema = content.get("schema", {})
        media.setdefault((_type(schema), _field_table(schema)), []).append(name)
    return "\n\n".join(f"{kind}, as {codes(names)}.\n\n{fields}" for (kind, fields), names in media.items())


def _type(schema: Node) -> str:
    if "$ref" in schema:
        return f"[{schema['$ref'].rpartition('/')[2]}]({_anchor(schema)})"
    kinds = schema.get("type", [])
    names = [*([kinds] if isinstance(kinds, str) else kinds), *map(_type, _choices(schema))]
    text = " or ".join(dict.fromkeys(name for name in names if name != "any")) or "any"
    if values := [schema["const"]] if "const" in schema else schema.get("enum"):
        text = codes(map(json.dumps, values))
    for key, kind, link in (("items", "array", "of"), ("additionalProperties", "object", "with any keys, each")):
        if isinstance(schema.get(key), dict):
            text = text.replace(kind, f"{kind} {link} {_type(schema[key])}", 1)
    bounds = ", ".join(f"{key} `{json.dumps(schema[key])}`" for key in _BOUNDS if key in schema)
    return text + (bounds and f" ({bounds})")


def _choices(schema: Node) -> list[Node]:
    return [*schema.get("oneOf", ()), *schema.get("anyOf", ())]


def _field_table(schema: Node) -> str:
    return table(("field", *_HEADS), dict.fromkeys(_fields(schema, "")))


def _fields(schema: Node, path: str) -> Iterator[tuple[str, str, str]]:
    """A row for each field, also of the objects within."""
    for name, field in schema.get("properties", {}).items():
        full_name = f"{path}.{name}".lstrip(".")
        yield f"`{full_name}`", _type(field) + ", required" * (name in schema.get("required", ())), _meaning(field)
        yield from _fields(field, full_name)
    inner = [("[]", schema.get("items")), (".*", schema.get("additionalProperties"))]
    for step, child in (*inner, *(("", choice) for choice in _choices(schema))):
        if isinstance(child, dict):
            yield from _fields(child, path + step)
