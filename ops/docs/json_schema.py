"""Converts Python types to JSON Schema, for the registry's OpenAPI document.

`msgspec.json.schema` can't do this job: it ignores the docstrings of fields, refuses unions of several TypedDicts, and
takes bounds only from `msgspec.Meta`, which would also change what the registry accepts.
"""

import ast
import dataclasses
import inspect
import itertools
import sys
from collections.abc import Mapping
from functools import cache
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NotRequired,
    Required,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

import msgspec

from raftreg.model.api_schema import Schema
from raftreg.service.figures import Figure

Node = dict[str, Any]

_JSON_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", NoneType: "null"}
_LENGTH_UNITS = {"string": "Length", "array": "Items", "object": "Properties"}
_NUMBER_BOUNDS = {"ge": "minimum", "gt": "exclusiveMinimum", "le": "maximum", "lt": "exclusiveMaximum"}


class Converter:
    """Builds the schemas of the named `types`. `written` are the document's hand-written schemas, by name.

    A named type is referred to wherever it occurs. Other records are described in place. Methods raise TypeError for a
    type that has no JSON form, or that contradicts the schema which its annotation names.
    """

    def __init__(self, types: Mapping[str, Any], written: Mapping[str, Node]) -> None:
        self._types = types
        self._written = written
        self._names = {_plain_type(hint): name for name, hint in types.items()}

    def component(self, name: str) -> Node:
        """Return the schema of the type with this name."""
        hint = self._types[name]
        return self._annotated(self._definition(_plain_type(hint)), hint)

    def _schema(self, hint: Any) -> Node:
        plain = _plain_type(hint)
        stated = [item.name for item in _metadata(hint) if isinstance(item, Schema) and item.name]
        if stated:
            self._check_agreement(plain, stated[-1])
            schema = _reference(stated[-1])
        elif plain in self._names:
            schema = _reference(self._names[plain])
        else:
            schema = self._definition(plain)
        return self._annotated(schema, hint)

    def _definition(self, hint: Any) -> Node:
        """Describe a type in place, even if it has a name."""
        origin = get_origin(hint)
        arguments = get_args(hint)
        if hint is Any:
            return {}
        if hint is bytes:
            return _reference("Bytes")
        if hint in _JSON_TYPES:
            return {"type": _JSON_TYPES[hint]}
        if origin is Literal:
            return _literal(arguments)
        if origin in (Union, UnionType):
            return self._union(arguments)
        if origin is list or (origin is tuple and arguments[-1] is ...):
            items = self._schema(arguments[0])
            return {"type": "array"} | ({"items": items} if items else {})
        if origin in (dict, Mapping):
            return self._map(*arguments)
        return self._record(hint)

    def _union(self, members: tuple[Any, ...]) -> Node:
        choices = [self._schema(member) for member in members if member is not NoneType]
        schema = _either(choices)
        if NoneType not in members or self._allows_null(schema):
            return schema
        if "type" not in schema or "const" in schema:
            return {"anyOf": [*schema.get("anyOf", [schema]), {"type": "null"}]}
        if "enum" in schema:
            schema["enum"] = [*schema["enum"], None]
        return schema | {"type": [*_types_of(schema), "null"]}

    def _map(self, key: Any, value: Any) -> Node:
        schema: Node = {"type": "object"}
        if (names := self._schema(key)) != {"type": "string"}:
            schema["propertyNames"] = names
        if values := self._schema(value):
            schema["additionalProperties"] = values
        return schema

    def _record(self, record: Any) -> Node:
        keys, required = _keys_of(record)
        hints = get_type_hints(record, include_extras=True)
        description, meanings = _docstrings(record)
        properties = {}
        for field, key in keys.items():
            hint = hints[field]
            if get_origin(hint) in (Required, NotRequired):
                # A TypedDict misses these markers when its module postpones annotations.
                required = required | {key} if get_origin(hint) is Required else required - {key}
                (hint,) = get_args(hint)
            properties[key] = self._schema(hint)
            if field in meanings:
                properties[key]["description"] = meanings[field]
        schema: Node = {"type": "object"}
        if description:
            schema["description"] = description
        if issubclass(record, msgspec.Struct) and record.__struct_config__.forbid_unknown_fields:
            schema["additionalProperties"] = False
        if required:
            schema["required"] = [key for key in properties if key in required]
        return schema | {"properties": properties}

    def _annotated(self, schema: Node, hint: Any) -> Node:
        """Add the keywords and bounds in the metadata of `hint` to its schema."""
        for item in _metadata(hint):
            if isinstance(item, Schema):
                schema = schema | {keyword: self._keyword(keyword, value) for keyword, value in item.keywords.items()}
            elif isinstance(item, Figure):
                schema = schema | {"description": item.description}
            elif isinstance(item, msgspec.Meta):
                schema = schema | _bounds(item, schema)
        return schema

    def _keyword(self, keyword: str, value: object) -> object:
        """Return the JSON value of a keyword in a `Schema` annotation."""
        if keyword not in ("items", "additionalProperties") or isinstance(value, bool):
            return value
        return self._schema(Annotated[Any, Schema(value)] if isinstance(value, str) else value)

    def _resolved(self, schema: Node) -> Node:
        """Follow references to hand-written schemas."""
        while (name := schema.get("$ref", "").rpartition("/")[2]) in self._written:
            schema = self._written[name]
        return schema

    def _allows_null(self, schema: Node) -> bool:
        return not schema or "null" in _types_of(self._resolved(schema))

    def _check_agreement(self, hint: Any, name: str) -> None:
        """Raise TypeError unless the schema `name` exists and, if it is hand-written, has the JSON types of `hint`."""
        if name in self._types:
            return
        if name not in self._written:
            raise TypeError(f"the OpenAPI document has no schema {name}")
        declared = _types_of(self._resolved(self._schema(hint)))
        documented = _types_of(self._resolved(_reference(name)))
        if declared and documented and set(declared) != set(documented):
            raise TypeError(f"the schema {name} has the JSON types {documented}, but annotates {hint}")


def _plain_type(hint: Any) -> Any:
    """Return the type that `hint` annotates, or `hint` itself if it is not `Annotated`."""
    return get_args(hint)[0] if get_origin(hint) is Annotated else hint


def _metadata(hint: Any) -> tuple[Any, ...]:
    return get_args(hint)[1:] if get_origin(hint) is Annotated else ()


def _reference(name: str) -> Node:
    return {"$ref": f"#/components/schemas/{name}"}


def _types_of(schema: Node) -> list[str]:
    types: str | list[str] = schema.get("type", [])
    return [types] if isinstance(types, str) else types


def _literal(values: tuple[Any, ...]) -> Node:
    schema = {"type": _JSON_TYPES[type(values[0])]}
    return schema | ({"enum": list(values)} if len(values) > 1 else {"const": values[0]})


def _either(choices: list[Node]) -> Node:
    """Return the shortest schema that allows each of `choices`."""
    if len(choices) == 1:
        return choices[0]
    if all(choice.keys() == {"type"} for choice in choices):
        return {"type": [choice["type"] for choice in choices]}
    if all(choice.keys() == {"type", "enum"} and choice["type"] == "string" for choice in choices):
        return {"type": "string", "enum": [value for choice in choices for value in choice["enum"]]}
    return {"anyOf": choices}


def _bounds(meta: msgspec.Meta, schema: Node) -> Node:
    """Translate the constraints that msgspec enforces on a value with this schema."""
    bounds = {keyword: getattr(meta, name) for name, keyword in _NUMBER_BOUNDS.items()}
    if unit := _LENGTH_UNITS.get(schema.get("type", "")):
        bounds |= {f"min{unit}": meta.min_length, f"max{unit}": meta.max_length}
    if meta.pattern:
        # JSON Schema has the regular expressions of JavaScript, which lack these anchors.
        bounds["pattern"] = meta.pattern.replace(r"\A", "^").replace(r"\Z", "$")
    return {keyword: value for keyword, value in bounds.items() if value is not None}


def _keys_of(record: Any) -> tuple[dict[str, str], set[str]]:
    """Return the JSON key of each field of a TypedDict, Struct or dataclass, and the keys that are required."""
    if is_typeddict(record):
        return {name: name for name in record.__annotations__}, set(record.__required_keys__)
    if isinstance(record, type) and issubclass(record, msgspec.Struct):
        fields = msgspec.structs.fields(record)
        required = {field.encode_name for field in fields if field.required}
        return {field.name: field.encode_name for field in fields}, required
    if dataclasses.is_dataclass(record):
        keys = {field.name: field.name for field in dataclasses.fields(record)}
        return keys, set(keys)
    raise TypeError(f"{record} has no JSON schema")


@cache
def _docstrings(record: type) -> tuple[str, dict[str, str]]:
    """Return the first paragraph of a class's own docstring, and of each field's docstring, inherited fields too."""
    classes = {node.name: node for node in _parsed(record.__module__).body if isinstance(node, ast.ClassDef)}
    if (node := classes.get(record.__name__)) is None:  # it was made by a call of TypedDict
        return "", {}
    meanings: dict[str, str] = {}
    # In Python 3.11, only the source shows the bases of a TypedDict.
    for base in node.bases:
        parent = eval(ast.unparse(base), vars(sys.modules[record.__module__]))
        if isinstance(parent, type) and parent.__module__.startswith(("raftreg.", "zonegw.", record.__module__)):
            meanings |= _docstrings(parent)[1]
    for statement, following in itertools.pairwise(node.body):
        match statement, following:
            case ast.AnnAssign(target=ast.Name(id=field)), ast.Expr(value=ast.Constant(value=str(docstring))):
                meanings[field] = _first_paragraph(docstring)
    return _first_paragraph(ast.get_docstring(node) or ""), meanings


@cache
def _parsed(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules[module]))


def _first_paragraph(docstring: str) -> str:
    return " ".join(inspect.cleandoc(docstring).partition("\n\n")[0].split())
