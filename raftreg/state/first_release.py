"""Compatibility with states written by the first release, 32406e3, which applies feature level 1 differently.

That release has no index of data keys, and treats the rows of that index as corruption. It also derives other rows from
the same entry: it scopes idempotency keys and follows the clock differently, checks locations less strictly, and
refuses every actor with a `certificate`. Peers that disagree on these *rules* lose acknowledged writes. So a state that
it wrote keeps its rules (`Head.is_first_release`) until the level is raised. Meanwhile peers of that release can stay
in the cluster, or rejoin it.

The log shows which rules apply: later releases name the certificate in each command of the API, and 32406e3 never does.
The head row records the rules for entries that give no such evidence. Releases 32406e3 and 922449c drop that record
when they write the head, so `record_rules` runs again after a downgrade.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import Any

from raftreg.state.encoding import image_rows, index_definitions, tables
from raftreg.state.encoding.index_definitions import DATA_KEYS
from raftreg.state.encoding.tables import IMAGES, Head, Rules, View, prefix_end
from raftreg.state.validators.values import Invalid

IDEMPOTENCY_RETENTION_US = 24 * 3600 * 1_000_000
IDEMPOTENCY_SCOPE = ("user", "project", "gateway")

_LATER_ACTOR_FIELDS = ("certificate", "peer")
# Peers propose these themselves, without a certificate.
_OPS_OF_PEERS = ("set_zone_lease", "compact_changes", "raise_level", "begin_epoch")
_DATA_ZONES = next(index for index in index_definitions.INDEXES if index.scope == "data_zone")
_PLAN = index_definitions.IndexPlan.of([DATA_KEYS])
_STEP_ROWS = 10_000


def without_later_fields(command: Any) -> Any:
    """Return a copy of a command without the actor's fields that the first release, 32406e3, refuses."""
    changed = dict(command)
    if actor := command.get("actor"):
        changed["actor"] = {name: value for name, value in actor.items() if name not in _LATER_ACTOR_FIELDS}
    if "operations" in command:
        changed["operations"] = list(map(without_later_fields, command["operations"]))
    return changed


def validate(command: Any) -> None:
    """Raise Invalid for a command that this release accepts, but the first release, 32406e3, refuses."""
    for inner in (command, *command.get("operations", ())):
        locations = (*inner.get("locations", ()), *inner.get("add_locations", ()))
        if any("placed_by" in location for location in locations):
            raise Invalid(
                "a location has the unknown field 'placed_by'; known are zone, store, key, size, md5, sha512, status"
            )


def rules_of(commands: Iterable[Any]) -> Rules:
    """Infer from a log entry's commands whether they must be applied as the first release does, or as later releases
    do.

    The commands need not be valid. The result is `UNKNOWN` if they give no evidence.
    """
    rules = Rules.UNKNOWN
    for command in commands:
        if type(command) is dict and type(command.get("actor")) is dict:
            if "certificate" in command["actor"]:
                return Rules.LATER
            if command.get("op") not in _OPS_OF_PEERS:
                rules = Rules.FIRST
    return rules


def switch_rules(view: View, head: Head, commands: list[Any]) -> None:
    """At feature level 1, make apply behave like the release (the first or a later one) that has proposed `commands`.

    This is needed because a state without image data does not reveal which release wrote it. A state with rows in the
    index of data keys never switches back to the first release's behaviour.
    """
    if head.format > 1 or head.rules is Rules.UNKNOWN:
        return
    shown = rules_of(commands)
    if shown is Rules.LATER and head.is_first_release:
        _index_all(view)
        head.rules = shown
    elif shown is Rules.FIRST and not _has_rows(view, DATA_KEYS):
        head.rules = shown


def record_rules(view: View, logged: Rules = Rules.UNKNOWN, *, quickly: bool = False) -> None:
    """Record whether apply must behave like the first release for this state, and rebuild or remove the index of data
    keys to match.

    `logged` is the result of `rules_of` for the last log entries. With `quickly`, an index that has enough rows is
    assumed to be complete.
    """
    head = tables.read_head(view)
    if head.rules is Rules.UNKNOWN:
        lacks_index = _has_rows(view, _DATA_ZONES) and not _has_rows(view, DATA_KEYS)
        is_first = lacks_index if logged is Rules.UNKNOWN else logged is Rules.FIRST
        head.rules = Rules.FIRST if is_first and head.format == 1 else Rules.LATER
        tables.write_head(view, head)
    if head.format >= image_rows.LEVEL:  # no earlier release has written it
        return
    if quickly and head.keeps_data_keys and _count(view, DATA_KEYS) >= _count(view, _DATA_ZONES):
        return
    while rows := list(islice(view.scan(DATA_KEYS.prefix, prefix_end(DATA_KEYS.prefix)), _STEP_ROWS)):
        for key, _ in rows:
            view.delete(key)
    if head.keeps_data_keys:
        _index_all(view)


def index_data_keys(view: View, position: bytes, rows_max: int) -> bytes | None:
    """Add up to `rows_max` images to the index of data keys, starting at `position` (empty for the first call).

    Return the next position, or None at the end.
    """
    rows = list(islice(view.scan(position or IMAGES, prefix_end(IMAGES)), rows_max))
    for _, packed in rows:
        with suppress(ValueError, TypeError, LookupError, AttributeError, OverflowError):  # a scrub reports corruption
            view.put_keys(index_definitions.index_keys(tables.unpack(packed), _PLAN))
    return rows[-1][0] + b"\x00" if len(rows) == rows_max else None


def _index_all(view: View) -> None:
    position: bytes | None = b""
    while position is not None:
        position = index_data_keys(view, position, _STEP_ROWS)


def _has_rows(view: View, index: index_definitions.Index) -> bool:
    return next(view.scan(index.prefix, prefix_end(index.prefix)), None) is not None


def _count(view: View, index: index_definitions.Index) -> int:
    return view.count(index.prefix, prefix_end(index.prefix))
