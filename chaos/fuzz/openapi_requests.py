"""Generates valid and mutated HTTP requests from an OpenAPI document."""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, urlencode

from chaos.fuzz.values import Values

_METHODS = ("get", "head", "post", "put", "patch", "delete")
# Field names that mean the same thing in paths, request bodies and responses.
_SYNONYMS = {
    "image": "id",
    "uuid": "id",
    "number": "id",
    "member": "owner",
    "member_id": "owner",
    "project": "owner",
    "image_id": "id",
    "marker": "id",
}
_KNOWN_MAX = 200
_DEPTH_MAX = 6
_ITEMS_MAX = 3
OCTETS = "application/octet-stream"
MSGPACK = "application/msgpack"


@dataclass(frozen=True)
class Request:
    """A generated HTTP request, with a URL-encoded `path`.

    `operation` is its key in the OpenAPI document, such as `GET /v2/images/{id}`.
    """

    operation: str
    method: str
    path: str
    headers: Mapping[str, str]
    body: bytes | None


class Requests:
    """A generator of requests for the operations of an OpenAPI document, except those in `left_out`.

    It reuses values from earlier responses, so that requests name existing images.
    """

    def __init__(self, document: Mapping[str, Any], chance: random.Random, left_out: tuple[str, ...] = ()) -> None:
        self._document = document
        self._chance = chance
        self._values = Values(chance)
        self._operations = {
            f"{method.upper()} {path}": (path, item[method], item.get("parameters", []))
            for path, item in document["paths"].items()
            for method in _METHODS
            if method in item and f"{method.upper()} {path}" not in left_out
        }
        self._known: defaultdict[str, deque[Any]] = defaultdict(lambda: deque(maxlen=_KNOWN_MAX))

    def documented(self, operation: str) -> set[int]:
        """Return the HTTP statuses that the OpenAPI document lists for an operation."""
        return {int(status) for status in self._operations[operation][1]["responses"]}

    def learn(self, response: object) -> None:
        """Remember the strings and integers of a JSON response by field name, for use in later requests."""
        if isinstance(response, dict):
            for name, value in response.items():
                if isinstance(value, str | int) and value not in ("", 0, None):
                    self._known[_canonical_name(name)].append(value)
                else:
                    self.learn(value)
        elif isinstance(response, list):
            for value in response[:_ITEMS_MAX]:
                self.learn(value)

    def make(self) -> Request:
        """Generate a request for a random operation. Its parameters and body are sometimes mutated."""
        key = self._chance.choice(list(self._operations))
        path, operation, shared = self._operations[key]
        query: list[tuple[str, str]] = []
        headers: dict[str, str] = {}
        for reference in [*shared, *operation.get("parameters", [])]:
            parameter = self._resolved(reference)
            needed = parameter.get("required", False)
            if not needed and self._chance.random() > 0.2:
                continue
            name: str = parameter["name"]
            value = self._named(name, parameter["schema"])
            if self._chance.random() < 0.1:
                value = self._values.mutate(value)
            if parameter["in"] == "path":
                path = path.replace(f"{{{name}}}", quote(_text(value), safe="", errors="replace") or "-")
            elif parameter["in"] == "query":
                query += [(name, _text(item)) for item in (value if isinstance(value, list) else [value])]
            else:
                headers[name] = _header(value)
        if self._chance.random() < 0.02:
            query.append((self._values.string(), self._values.string()))
        body, content = self._body(operation)
        if content is not None:
            headers["Content-Type"] = content
        method = key.partition(" ")[0]
        return Request(key, method, path + ("?" + urlencode(query, errors="replace") if query else ""), headers, body)

    def _body(self, operation: Mapping[str, Any]) -> tuple[bytes | None, str | None]:
        contents = self._resolved(operation.get("requestBody", {})).get("content", {})
        if not contents:
            return (b"{}", "application/json") if self._chance.random() < 0.01 else (None, None)
        content = self._chance.choice(list(contents))
        schema = contents[content].get("schema")
        if content == OCTETS or schema is None:
            return self._chance.randbytes(self._chance.choice((0, 1, 512, 70_000))), content
        document = self.example(schema)
        for _ in range(self._chance.choice((0, 0, 1, 1, 3))):
            document = self._values.mutate(document)
        return self._values.encoded(document, as_msgpack=content == MSGPACK), content

    # -- values that a schema allows ------------------------------------------------------------------------------

    def example(self, schema: Mapping[str, Any], depth: int = 0) -> Any:
        """Return a value that the schema allows, as far as this generator knows its keywords."""
        schema = self._resolved(schema)
        if depth > _DEPTH_MAX:
            return None
        for choice in ("oneOf", "anyOf"):
            if choice in schema:
                return self.example(self._chance.choice(schema[choice]), depth + 1)
        if "const" in schema:
            return schema["const"]
        if "enum" in schema:
            return self._chance.choice(schema["enum"])
        if "allOf" in schema:
            parts = [self.example(part, depth + 1) for part in schema["allOf"]]
            return {name: value for part in parts if isinstance(part, dict) for name, value in part.items()}
        kinds = schema.get("type", "object" if "properties" in schema else "string")
        kind = self._chance.choice(kinds) if isinstance(kinds, list) else kinds
        return self._of_kind(kind, schema, depth)

    def _of_kind(self, kind: str, schema: Mapping[str, Any], depth: int) -> Any:
        if kind == "object":
            return self._object(schema, depth)
        if kind == "array":
            count = self._chance.randint(schema.get("minItems", 0), schema.get("minItems", 0) + _ITEMS_MAX)
            return [self.example(schema.get("items", {}), depth + 1) for _ in range(count)]
        if kind in ("integer", "number"):
            lowest = schema.get("minimum", 0)
            return self._chance.randint(int(lowest), int(min(schema.get("maximum", lowest + 100), lowest + 10**6)))
        if kind == "boolean":
            return self._chance.random() < 0.5
        if kind == "null":
            return None
        return self._string(schema)

    def _object(self, schema: Mapping[str, Any], depth: int) -> dict[str, Any]:
        required = schema.get("required", ())
        fields = {
            name: self._named(name, part, depth + 1)
            for name, part in schema.get("properties", {}).items()
            if name in required or self._chance.random() < 0.4
        }
        more = schema.get("additionalProperties")
        if isinstance(more, dict):
            for _ in range(self._chance.randint(0, _ITEMS_MAX)):
                fields[f"name{self._chance.randrange(9)}"] = self.example(more, depth + 1)
        return fields

    def _string(self, schema: Mapping[str, Any]) -> str:
        if schema.get("format") == "uuid" or "[0-9a-f]{8}" in schema.get("pattern", ""):
            return f"00000000-0000-4000-8000-{self._chance.randrange(1000):012x}"
        return f"x{self._chance.randrange(50)}".ljust(schema.get("minLength", 0), "0")

    def _named(self, name: str, schema: Mapping[str, Any], depth: int = 0) -> Any:
        """Return a value for the named field: usually one from an earlier response, or else one generated from the
        schema.
        """
        known = self._known.get(_canonical_name(name))
        if known and self._chance.random() < 0.7:
            return self._chance.choice(known)
        return self.example(schema, depth)

    def _resolved(self, value: Mapping[str, Any]) -> Mapping[str, Any]:
        while "$ref" in value:
            target: Any = self._document
            for part in value["$ref"].removeprefix("#/").split("/"):
                target = target[part]
            value = target
        return value


def _canonical_name(name: str) -> str:
    return _SYNONYMS.get(name, name)


def _text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _header(value: object) -> str:
    """Convert a value into a header that an HTTP client can send: one printable line of limited length."""
    return "".join(character if character.isprintable() else "?" for character in _text(value))[:8000]
