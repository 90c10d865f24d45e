"""Declares a figure once, for the status, its metric and its schema.

A status record is a TypedDict whose fields are annotated with `Figure`. `raftreg.listeners.metrics.record_metrics`
makes its metrics, and the schemas of the OpenAPI documents are generated from it.
"""

import math
from collections.abc import Iterator
from dataclasses import KW_ONLY, dataclass
from functools import cache
from typing import Annotated, Any, NamedTuple, get_args, get_origin, get_type_hints, is_typeddict


@dataclass(frozen=True, slots=True)
class Figure:
    """The annotation that declares a field of a status record."""

    description: str
    """Documents the field and its metric."""
    _: KW_ONLY
    metric: str = ""
    """The metric's name without the program's prefix, if the field has one. A name that ends in `_total` is a counter.
    """
    label: str = ""
    """The metric's label for the keys of a mapping, or for a string. A string counts as 1."""
    unknown: float = math.nan
    """The metric's value for None."""
    of_leader: bool = False
    """Whether only the leader of a group knows the value, so that the other gateways report the leader's."""


class Field(NamedTuple):
    """A field of a status record. `record` is the type of its nested record, or of the records in a mapping with a
    label, if these declare the metrics.
    """

    name: str
    figure: Figure
    record: type | None


@cache
def fields_of(record: type) -> tuple[Field, ...]:
    """Return the fields of a status record's type, in the order of their declaration."""
    fields = []
    for name, hint in get_type_hints(record, include_extras=True).items():
        parts = list(_parts(hint))
        declared = next((part for part in parts if isinstance(part, Figure)), Figure(""))
        is_collection = any(get_origin(part) in (dict, list) for part in parts)
        has_records = not declared.metric and (declared.label or not is_collection)
        fields.append(Field(name, declared, next(filter(is_typeddict, parts), None) if has_records else None))
    return tuple(fields)


def _parts(hint: Any) -> Iterator[Any]:
    """Yield a type and all that it is made of, such as annotations and the members of a union, the outermost first."""
    yield hint
    arguments = get_args(hint)
    for argument in reversed(arguments) if get_origin(hint) is Annotated else arguments:
        yield from _parts(argument)
