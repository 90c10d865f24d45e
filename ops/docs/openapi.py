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


def page(api: Node) -> Iterator[str]:
    """Yield the Markdown blocks of the reference for the OpenAPI document `api`."""
    shared = api["components"]
    yield prose(api["info"]["description"])
    for scheme in shared["securitySchemes"].values():
        yield f"**Authentication:** `{scheme.get('name', scheme['type'])}`. {_meaning(scheme, shared)}"
    for tag in api["tags"]:
        yield from (f"## Routes: {tag['name']}", _meaning(tag, shared))
        for path, item in api["paths"].items():
            for method, operation in item.items():
                if isinstance(operation, dict) and operation["tags"][0] == tag["name"]:
                    label = re.sub(r'["`{}]', "", operation["summary"])
                    yield f'### {method.upper()} {prose(path)} {{data-toc-label="{label}"}}'
                    yield from _operation(operation, item.get("parameters", []), shared)
    yield "## Common responses"
    for name, response in shared["responses"].items():
        yield from (f"#### {name} {{#responses-{name}}}", _meaning(response, shared), _content(response, shared))
    yield "## Response headers"
    headers = shared["headers"].items()
    rows = [(f"`{name}`", _type(header["schema"], shared), _meaning(header, shared)) for name, header in headers]
    yield table(("header", *_HEADS), rows)
    yield "## Schemas"
    for name, schema in sorted(shared["schemas"].items()):
        yield from (f"#### {name} {{#schemas-{name}}}", _meaning(schema, shared))
        if (kind := _type(schema, shared)) != "object":
            yield f"Type: {kind}."
        yield _field_table(schema, shared)


def _operation(operation: Node, inherited: list[Node], shared: Node) -> Iterator[str]:
    yield f"{prose(operation['summary'])}. {_meaning(operation, shared)}"
    rows = []
    for given in (*inherited, *operation.get("parameters", ())):
        parameter = _resolve(given, shared)
        place = parameter["in"] + (", required" if parameter.get("required") else "")
        kind = _type(parameter["schema"], shared)
        rows.append((f"`{parameter['name']}`", f"{place}: {kind}", _meaning(parameter, shared)))
    yield table(("parameter", *_HEADS), rows)
    if body := operation.get("requestBody"):
        schema = next(iter(body["content"].values())).get("schema", {})
        yield f"**Request body:** {_meaning(body, shared) or _meaning(schema, shared)} {_content(body, shared)}"
    responses = operation["responses"].items()
    for status, response in responses:
        if "$ref" not in response:
            yield f"**{status}:** {_meaning(response, shared)} {_content(response, shared)}"
    if common := [f"[{status}]({_anchor(response)})" for status, response in responses if "$ref" in response]:
        yield f"**Other responses:** {', '.join(common)}"


def _resolve(node: Node, shared: Node) -> Node:
    """Follow a node's references into the components `shared`. A description beside a reference takes precedence."""
    if "$ref" not in node:
        return node
    *_, section, name = node["$ref"].split("/")
    own = {key: value for key, value in node.items() if key != "$ref"}
    return _resolve(shared[section][name], shared) | own


def _meaning(node: Node, shared: Node) -> str:
    """Return a node's description. A value that may also be null has the description of its other choice."""
    resolved = _resolve(node, shared)
    choices = [choice for choice in _choices(resolved) if choice != {"type": "null"}]
    if "description" not in resolved and len(choices) == 1:
        return _meaning(choices[0], shared)
    return prose(resolved.get("description"))


def _anchor(reference: Node) -> str:
    return "#" + "-".join(reference["$ref"].split("/")[2:4])


def _content(message: Node, shared: Node) -> str:
    media: dict[tuple[str, str], list[str]] = {}
    for name, content in message.get("content", {}).items():
        schema = content.get("schema", {})
        media.setdefault((_type(schema, shared), _field_table(schema, shared)), []).append(name)
    return "\n\n".join(f"{kind}, as {codes(names)}.\n\n{fields}" for (kind, fields), names in media.items())


def _type(schema: Node, shared: Node) -> str:
    if "$ref" in schema:
        return _link(schema, shared)
    names = [*_json_types(schema), *(_type(choice, shared) for choice in _choices(schema))]
    text = " or ".join(dict.fromkeys(name for name in names if name != "any")) or "any"
    if values := [schema["const"]] if "const" in schema else schema.get("enum"):
        text = codes(map(json.dumps, values))
    for key, kind, link in (("items", "array", "of"), ("additionalProperties", "object", "with any keys, each")):
        if isinstance(schema.get(key), dict):
            text = text.replace(kind, f"{kind} {link} {_type(schema[key], shared)}", 1)
    bounds = ", ".join(f"{key} `{json.dumps(schema[key])}`" for key in _BOUNDS if key in schema)
    return text + (bounds and f" ({bounds})")


def _link(reference: Node, shared: Node) -> str:
    """Return a link to a shared schema, followed by its JSON type unless it is an object."""
    link = f"[{reference['$ref'].rpartition('/')[2]}]({_anchor(reference)})"
    kinds = " or ".join(_json_types(_resolve(reference, shared)))
    return link if kinds in ("", "object") else f"{link} ({kinds})"


def _json_types(schema: Node) -> list[str]:
    kinds: str | list[str] = schema.get("type", [])
    return [kinds] if isinstance(kinds, str) else kinds


def _choices(schema: Node) -> list[Node]:
    return [*schema.get("oneOf", ()), *schema.get("anyOf", ())]


def _field_table(schema: Node, shared: Node) -> str:
    return table(("field", *_HEADS), dict.fromkeys(_fields(schema, "", shared)))


def _fields(schema: Node, path: str, shared: Node) -> Iterator[tuple[str, str, str]]:
    """A row for each field, also of the objects within."""
    for name, field in schema.get("properties", {}).items():
        full_name = f"{path}.{name}".lstrip(".")
        required = ", required" if name in schema.get("required", ()) else ""
        yield f"`{full_name}`", _type(field, shared) + required, _meaning(field, shared)
        yield from _fields(field, full_name, shared)
    inner = [("[]", schema.get("items")), (".*", schema.get("additionalProperties"))]
    for step, child in (*inner, *(("", choice) for choice in _choices(schema))):
        if isinstance(child, dict):
            yield from _fields(child, path + step, shared)
