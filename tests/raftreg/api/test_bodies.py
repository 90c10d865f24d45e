"""Request bodies: errors have the full name of the field."""

from __future__ import annotations

from typing import Any

import pytest

from raftreg import errors
from raftreg.api.bodies import Binary, Body, validate_body


class Step(Body):
    sequence: int
    payload: Binary


class Example(Body):
    count: int
    name: str | None = None
    fields: dict[str, Any] | None = None
    steps: list[Step] | None = None
    force: bool | None = None


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ([], "the body must be a map (JSON object), not list"),
        ({}, "count is missing"),
        ({"count": None}, "count must be a whole number, not null"),
        ({"count": "1"}, "count must be a whole number, not a string"),
        ({"count": True}, "count must be a whole number, not a boolean"),
        ({"count": 1.0}, "count must be a whole number, not a number"),
        ({"count": 1, "name": b"x"}, "name must be a string, not bytes"),
        ({"count": 1, "force": 1}, "force must be true or false, not a whole number"),
        ({"count": 1, "fields": []}, "fields must be a map, not a list"),
        ({"count": 1, "fields": {1: 2}}, "the keys of fields must be strings"),
        ({"count": 1, b"name": "x"}, "the keys of the body must be strings"),
        ({"count": 1, "colour": 2}, "unknown field 'colour'; known are count, name, fields, steps, force"),
        ({"count": 1, "steps": [7]}, "steps[0] must be a map, not a whole number"),
        ({"count": 1, "steps": [{"sequence": 1, "payload": b""}, {"sequence": 2}]}, "steps[1].payload is missing"),
        (
            {"count": 1, "steps": [{"sequence": "1", "payload": b""}]},
            "steps[0].sequence must be a whole number, not a string",
        ),
        ({"count": 1, "steps": [{"sequence": 1, "payload": b"", "x": 1}]}, "unknown field 'steps[0].x'"),
    ],
)
def test_a_wrong_body_is_refused_with_the_field_and_its_type(body: Any, message: str) -> None:
    with pytest.raises(errors.BadRequest) as refused:
        validate_body(body, Example)
    assert refused.value.message == message


def test_a_field_that_is_null_counts_as_missing() -> None:
    assert validate_body({"count": 1, "name": None, "force": False}, Example).given() == {"count": 1, "force": False}
