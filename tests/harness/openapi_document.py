"""Reads the operations and references of an OpenAPI document, and validates values against its schemas."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from jsonschema import Draft202012Validator

METHODS = ("get", "head", "options", "post", "put", "patch", "delete")


class Document:
    """An OpenAPI document. `raw` is its published form."""

    def __init__(self, raw: dict[str, Any]) -> None:
        self.raw = raw
        self._closed = closed(raw["components"])

    def operations(self) -> dict[tuple[str, str], dict[str, Any]]:
        """Return the operations by method and path."""
        return {
            (method.upper(), path): item[method]
            for path, item in self.raw["paths"].items()
            for method in METHODS
            if method in item
        }

    def resolved(self, value: dict[str, Any]) -> dict[str, Any]:
        """Return the component that `value` refers to, or else `value` itself.

        Raises KeyError if the reference dangles.
        """
        while "$ref" in value:
            target: Any = self.raw
            for part in value["$ref"].removeprefix("#/").split("/"):
                target = target[part]
            value = target
        return value

    def parameters(self, method: str, path: str) -> dict[str, dict[str, Any]]:
        """Return the parameters of an operation and of its path, by name."""
        item = self.raw["paths"][path]
        named = [*item.get("parameters", []), *item[method.lower()].get("parameters", [])]
        return {parameter["name"]: parameter for parameter in map(self.resolved, named)}

    def check(self, value: Any, schema: dict[str, Any]) -> None:
        """Raise ValidationError if the value does not match the schema, or has undeclared fields."""
        Draft202012Validator({**closed(schema), "components": self._closed}).validate(value)

    def unused_components(self) -> set[str]:
        """Return the components to which nothing refers. Raises KeyError for a dangling reference."""
        referenced = {part["$ref"] for part in walk(self.raw) if isinstance(part.get("$ref"), str)}
        for reference in referenced:
            assert self.resolved({"$ref": reference}), reference
        declared = {f"#/components/{kind}/{name}" for kind, parts in self.raw["components"].items() for name in parts}
        return declared - referenced

    def check_schemas(self) -> None:
        """Raise if a schema is invalid, or requires an undeclared field."""
        for name, schema in self.raw["components"]["schemas"].items():
            Draft202012Validator.check_schema(schema)
            assert set(schema.get("required", [])) <= set(schema.get("properties", {})), name
        for part in walk(self.raw["paths"]):
            if "schema" in part:
                Draft202012Validator.check_schema(part["schema"])

    def check_operations(self) -> None:
        """Assert that each operation has a unique ID, a summary, declared tags and its path parameters."""
        names = [operation["operationId"] for operation in self.operations().values()]
        assert len(set(names)) == len(names)
        tags = {tag["name"] for tag in self.raw["tags"]}
        for (method, path), operation in self.operations().items():
            assert operation["summary"], path
            assert set(operation["tags"]) <= tags
            parameters = self.parameters(method, path)
            in_path = {name for name, parameter in parameters.items() if parameter["in"] == "path"}
            assert in_path == set(re.findall(r"\{(\w+)\}", path)), path
            assert all(parameters[name].get("required") for name in in_path), path


def walk(value: Any) -> Iterator[dict[str, Any]]:
    """Yield all mappings in a document, at any depth."""
    if isinstance(value, dict):
        yield value
    for item in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from walk(item)


def closed(value: Any) -> Any:
    """Return a copy of a schema in which objects that declare fields refuse all other fields."""
    if isinstance(value, list):
        return [closed(item) for item in value]
    if not isinstance(value, dict):
        return value
    schema = {name: closed(item) for name, item in value.items()}
    if isinstance(schema.get("properties"), dict) and schema.get("type") == "object":
        schema.setdefault("additionalProperties", False)
    return schema
