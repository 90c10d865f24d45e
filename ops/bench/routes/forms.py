"""Reads the routes from an OpenAPI document, and says how each is requested.

A route without an entry gets its form from the document: its path with the usual names, and a full page if it has a
`limit`. A route that needs more, such as a body, must have an entry.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from string import Template
from typing import Any
from urllib.parse import urlencode

import msgspec

from ops.measure.connections import http_request

PAGE = 1000
_METHODS = ("get", "head", "options", "post", "put", "patch", "delete")
# A follower's redirect to the leader.
_REDIRECT = 307
Values = Mapping[str, Any]
"""What a request can refer to, in a string as `$name`. `Rig.values` has the names."""


class NoForm(Exception):
    """A route can't be built from its document, and has no entry."""


@dataclass(frozen=True)
class Form:
    """One way to use a route. What is not given comes from the document."""

    note: str = ""
    """Tells a route's forms apart, or says that the route is timed as a dry run or a refusal."""
    path: Mapping[str, str] = field(default_factory=dict)
    query: str | None = None
    body: object = None
    """Bytes, a value for JSON, or a function that makes such a value from the `Values`."""
    headers: Mapping[str, str] = field(default_factory=dict)
    caller: str = ""
    status: int | None = None
    """The expected status, if it is no documented success."""
    failure: bytes = b""
    """A response that contains these bytes reports a failure, in spite of its status."""
    last: str = ""
    """A response without an end is read until it contains this string."""
    keeps: Callable[[Any], Values] | None = None
    """Takes values from the decoded response, for the forms that are sent after this one."""
    after: tuple[str, ...] = ()
    """The operations whose first forms are sent before, with the same values. They are not timed."""
    is_large: bool = False
    """Whether it costs much memory for its CPU time. Such a form is flooded in addition to the costliest."""


@dataclass(frozen=True)
class Untimed:
    """The entry of a route or command that is not timed."""

    reason: str


def refused(status: int, why: str, **form: Any) -> Form:
    """Return the form of a route that is timed only as far as its refusal."""
    return Form(f"only its refusal: {why}", status=status, **form)


Entry = Form | Sequence[Form] | Untimed


@dataclass(frozen=True)
class Use:
    """A complete form of a route. `route` is the method and the path as the document has them."""

    program: str
    route: str
    form: Form
    statuses: frozenset[int]
    before: Sequence[Use] = ()

    @property
    def title(self) -> str:
        return f"{self.program} {self.route}"

    @functools.cached_property
    def _fixed_body(self) -> bytes:
        """The form's body as JSON. Encoding it for each request of a flood would take CPU time from the servers."""
        return msgspec.json.encode(self.form.body)

    def encode(self, values: Values, credentials: Mapping[str, str]) -> bytes:
        """Return the request. `credentials` are the caller's headers."""
        form = self.form
        method, path = self.route.split()
        target = path.format_map(form.path) + (f"?{form.query}" if form.query else "")
        body = form.body(values) if callable(form.body) else form.body
        headers = {name: Template(value).substitute(values) for name, value in form.headers.items()}
        if isinstance(body, bytes):
            headers.setdefault("Content-Type", "application/octet-stream")
        elif body is not None:
            headers.setdefault("Content-Type", "application/json")
            body = msgspec.json.encode(body) if callable(form.body) else self._fixed_body
            if b"$" in body:
                body = Template(body.decode()).substitute(values).encode()
        return http_request(method, Template(target).substitute(values), {**headers, **credentials}, body or b"")


@dataclass(frozen=True)
class Api:
    """The routes of one program.

    `names` are the usual values of parameters, and `entries` are by the document's `operationId`. `caller` returns the
    usual caller of a route.
    """

    program: str
    document: Path
    names: Mapping[str, str]
    entries: Mapping[str, Entry]
    caller: Callable[[str], str]

    @functools.cached_property
    def operations(self) -> dict[str, dict[str, Any]]:
        """The document's operations by ID, each with its `route` and all its parameters."""
        document = json.loads(self.document.read_bytes())
        found = {}
        for path, item in document["paths"].items():
            for method in filter(item.__contains__, _METHODS):
                operation = item[method]
                parameters = [*item.get("parameters", ()), *operation.get("parameters", ())]
                found[operation["operationId"]] = operation | {
                    "route": f"{method.upper()} {path}",
                    "parameters": [_resolved(document, parameter) for parameter in parameters],
                    "requestBody": _resolved(document, operation.get("requestBody", {})),
                }
        return found

    def uses(self) -> dict[str, list[Use]]:
        """Return the forms of all timed routes, by operation. Raises NoForm."""

        def complete(name: str) -> Iterator[Use]:
            entry = self.entries.get(name, Form())
            for form in () if isinstance(entry, Untimed) else [entry] if isinstance(entry, Form) else entry:
                before = [next(complete(earlier)) for earlier in form.after]
                yield replace(self.use(name, form), before=before)

        return {name: found for name in self.operations if (found := list(complete(name)))}

    def untimed(self) -> dict[str, str]:
        """Return the reason for each route that is not timed, by its title."""
        return {
            f"{self.program} {self.operations[name]['route']}": entry.reason
            for name, entry in self.entries.items()
            if isinstance(entry, Untimed)
        }

    def use(self, operation_id: str, form: Form) -> Use:
        """Complete a form from its operation. Raises NoForm."""
        operation = self.operations[operation_id]
        route = operation["route"]
        names = {**self.names, **form.path}
        required = [parameter for parameter in operation["parameters"] if parameter.get("required")]
        in_query = [parameter["name"] for parameter in required if parameter["in"] == "query" and form.query is None]
        in_path = [parameter["name"] for parameter in required if parameter["in"] == "path"]
        successes = {int(status) for status in operation["responses"] if status[0] in "23"} - {_REDIRECT}
        statuses = frozenset([form.status] if form.status else successes)
        lacking = [f"a value for {name}" for name in (*in_path, *in_query) if name not in names]
        if operation["requestBody"].get("required") and form.body is None:
            lacking.append("a body")
        if not statuses:
            lacking.append("a status")
        if lacking:
            raise NoForm(
                f"{self.program} {route} needs {' and '.join(lacking)}: "
                f"give {operation_id} an entry in ops/bench/routes"
            )
        query = {name: names[name] for name in in_query}
        if any(parameter["name"] == "limit" for parameter in operation["parameters"]):
            query["limit"] = "$page"
        query_string = urlencode(query, safe="$") if form.query is None else form.query
        completed = replace(form, path=names, query=query_string, caller=form.caller or self.caller(route))
        return Use(self.program, route, completed, statuses)


def _resolved(document: Mapping[str, Any], part: dict[str, Any]) -> dict[str, Any]:
    if "$ref" not in part:
        return part
    *_, section, name = part["$ref"].split("/")
    return _resolved(document, document["components"][section][name])
