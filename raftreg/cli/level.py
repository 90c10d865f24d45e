"""`raftreg level`: shows, raises and holds the feature level."""

from __future__ import annotations

import argparse
import math
from collections.abc import Mapping
from functools import partial
from typing import Any

from raftreg import errors
from raftreg.cli.connection import (
    FAILED,
    Commands,
    add_command,
    add_noun,
    advise_if_unreachable,
    call_registry,
    count,
    print_result,
    rows_table,
)
from raftreg.service.human_values import duration_in_words

_EXAMPLES = """\
  raftreg level show
  raftreg level raise                              now, instead of a week after the last upgrade
  raftreg level hold                               keep the downgrade possible, until
  raftreg level resume
"""
_COLUMNS = ("kind", "name", "supports")

Answers = dict[str, Any]


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "level", summary, _EXAMPLES)
    add_command(
        verbs,
        "show",
        "show the current level, and the highest that each voter, observer and live gateway supports",
        _show,
        description="Exit status 1 if no leader responds: only the leader knows the levels of gateways.",
    )
    raising = add_command(
        verbs,
        "raise",
        "raise the feature level; all peers and gateways must support the new level",
        _raise,
        description="This enables the commands and fields of the new level, and migrates the state. Afterwards, older "
        "releases can't read the state: a downgrade needs a backup from before the change. Without this "
        "command, the level rises a week after all peers and gateways support it.",
    )
    raising.add_argument(
        "--to", type=count, metavar="LEVEL", help="the new feature level; default: the highest that voters support"
    )
    add_command(
        verbs,
        "hold",
        "keep the feature level from rising by itself, so that a downgrade stays possible",
        partial(_hold, held=True),
        description="The hold lasts until `raftreg level resume`, also through later upgrades. `raftreg level raise` "
        "still works.",
    )
    add_command(
        verbs,
        "resume",
        "let the feature level rise by itself again",
        partial(_hold, held=False),
        description="The week also passes during a hold. If it is over, the level rises within seconds.",
    )


def _hold(arguments: argparse.Namespace, *, held: bool) -> int:
    try:
        levels = call_registry(arguments, lambda client: client.hold_level(held))
    except errors.NotFound as error:
        raise errors.Conflict("a peer doesn't know this command: upgrade all peers first") from error
    in_force = f"feature level {levels['in_force']} is in force"
    return print_result(arguments, levels, in_force, *next_step(levels))


def _show(arguments: argparse.Namespace) -> int:
    statuses = call_registry(arguments, lambda client: client.peer_status())
    levels = levels_from_leader(statuses)
    if levels is None:
        print("no leader responds")
        advise_if_unreachable(arguments, statuses)
        return FAILED
    in_force = f"feature level {levels['in_force']} is in force"
    table = rows_table(_COLUMNS, ({**member, "supports": _supported(member)} for member in levels["members"]))
    document = {**levels, "held_back_by": held_back_by(levels)}
    return print_result(arguments, document, in_force, table, *next_step(levels))


def _raise(arguments: argparse.Namespace) -> int:
    from raftreg.cli.progress import bar  # it is slow to import, and `raftreg status` uses this module

    with bar("raising the feature level"):
        level = call_registry(arguments, lambda client: client.raise_level(arguments.to))
    return print_result(arguments, {"level": level}, f"feature level {level} is in force")


def levels_from_leader(answers: Answers) -> dict[str, Any] | None:
    """Return the feature levels from the leader's status, or None if no leader responded."""
    for answer in answers.values():
        if not isinstance(answer, errors.RegistryError) and answer["role"] == "leader":
            level: dict[str, Any] = answer["level"]
            return level
    return None


def held_back_by(levels: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the peers and gateways that prevent raising the feature level to the highest that a voter supports.

    They support only a lower level, or have not reported theirs. The list is empty if that level is already in force.
    """
    if levels["highest"] <= levels["in_force"]:
        return []
    return [member for member in levels["members"] if (member["level"] or 0) < levels["highest"]]


def next_step(levels: Mapping[str, Any]) -> list[str]:
    """Return the lines that say when the feature level will rise, or what prevents that.

    The list is empty if no voter is known to support a higher level, and the level isn't held.
    """
    highest = levels["highest"]
    hold = ["the level is held, and won't rise by itself until `raftreg level resume`"] if levels.get("held") else []
    if highest <= levels["in_force"]:
        return hold
    if missing := held_back_by(levels):
        names = ", ".join(f"{member['kind']} {member['name']}" for member in missing)
        return [f"feature level {highest} is held back by {names}", *hold]
    if awaited := levels.get("awaited"):
        names = ", ".join(awaited)
        waiting = f"feature level {highest} waits until these are seen to support it: {names}"
        return [f"{waiting}. `raftreg level raise` puts it in force without them", *hold]
    lines = [f"all peers and gateways support feature level {highest}: `raftreg level raise` puts it in force", *hold]
    if (rises_in_s := levels.get("rises_in_s")) is not None:
        lines.append(
            f"it rises by itself in {duration_in_words(math.ceil(rises_in_s / 60) * 60)}, which ends the downgrade; "
            "`raftreg level hold` prevents that"
        )
    return lines


def _supported(member: dict[str, Any]) -> str:
    if member["level"] is not None:
        return str(member["level"])
    return "no heartbeat yet" if member["kind"] == "gateway" else "unreachable"
