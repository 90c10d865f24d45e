"""A simulated next release for tests of upgrades. Its new feature level has a new command, field and migration.

`pretend(patch)` turns the product in this process into that release, until the patch is undone. `python -m
tests.harness.next_release` is its `raftreg` command.

With the new level each image has a `mark`: the migration sets it to 0, `mark_image` increments it. `allocate_ids`
accepts a `reason`.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import cache
from typing import Any

import pytest

from raftreg.state import commands, levels
from raftreg.state.context import Context
from raftreg.state.encoding import tables
from raftreg.state.encoding.image_rows import compact_row, unpack_image
from raftreg.state.encoding.tables import IMAGES, image_key, prefix_end
from raftreg.state.validators.image_rules import NAME_CHARS_MAX
from raftreg.state.validators.values import integer, text

ROWS_PER_STEP = 2


def mark_image(ctx: Context, command: dict[str, Any]) -> dict[str, Any]:
    """Apply the new command, which increments an image's `mark`."""
    old = ctx.get(image_key(command["number"]))
    assert old is not None
    image = unpack_image(old)
    image["mark"] += 1
    ctx.replace(image_key(command["number"]), old, compact_row(image))
    return {"mark": image["mark"]}


def mark_all(ctx: Context, position: bytes, rows_max: int) -> bytes | None:
    """Set `mark` to 0 in up to `rows_max` images. Return the position of the migration's next step, or None."""
    rows: list[tuple[bytes, bytes]] = []
    for row in ctx.view.scan(position or IMAGES, prefix_end(IMAGES)):
        if len(rows) == rows_max:
            break
        rows.append(row)
    for key, value in rows:
        ctx.replace(key, value, compact_row({**unpack_image(value), "mark": 0}))
    return rows[-1][0] + b"\x00" if len(rows) == rows_max else None


def pretend(patch: pytest.MonkeyPatch, level: int = tables.FEATURE_LEVEL + 1) -> None:
    """Turn the product in this process into the next release, until `patch` is undone."""
    allocate = commands.COMMANDS["allocate_ids"]
    with_reason = replace(
        allocate, fields={**allocate.fields, "reason": text(NAME_CHARS_MAX)}, field_levels={"reason": level}
    )
    mark = commands.CommandSpec(dict, mark_image, level=level, fields={"number": integer(1)}, required=("number",))
    patch.setattr(tables, "FEATURE_LEVEL", level)
    patch.setitem(commands.COMMANDS, "allocate_ids", with_reason)
    patch.setitem(commands.COMMANDS, "mark_image", mark)
    patch.setattr(commands, "OPS", frozenset(commands.COMMANDS))
    patch.setattr(commands, "_checks", cache(commands._checks.__wrapped__))
    patch.setattr(levels, "MIGRATIONS", {level: mark_all})
    patch.setattr(levels, "MIGRATION_ROWS_MAX", ROWS_PER_STEP)


if __name__ == "__main__":
    pretend(pytest.MonkeyPatch())
    from raftreg.cli import main
    from raftreg.peer import state_checks

    state_checks.STATE_CHECKS = replace(state_checks.STATE_CHECKS, copy_module="tests.harness.next_copy_state")
    sys.exit(main.main())
