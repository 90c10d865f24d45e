"""For tests of upgrades: a next release, which supports one more feature level with a new command, field and migration.

`pretend(patch)` turns the product in this process into that release, until the patch is undone. `python -m
tests.harness.next_release` is its `raftreg` command.

With the new level each image has a `mark`: the migration sets it to 0, `mark_image` increments it. `allocate_ids`
accepts a `reason`.
"""

from __future__ import annotations

import sys
from functools import cache
from typing import Any

import pytest

from raftreg.state import commands, levels, machine, tables
from raftreg.state.context import Context
from raftreg.state.image_rows import unpack_image
from raftreg.state.tables import IMAGES, image_key, pack, prefix_end
from raftreg.state.values import integer, text

ROWS_PER_STEP = 2


def mark_image(ctx: Context, command: dict[str, Any]) -> dict[str, Any]:
    old = ctx.get(image_key(command["number"]))
    assert old is not None
    image = unpack_image(old)
    image["mark"] += 1
    ctx.replace(image_key(command["number"]), old, pack(image))
    return {"mark": image["mark"]}


def mark_all(ctx: Context, position: bytes, rows_max: int) -> bytes | None:
    """The migration: images in the order of their numbers."""
    rows: list[tuple[bytes, bytes]] = []
    for row in ctx.view.scan(position or IMAGES, prefix_end(IMAGES)):
        if len(rows) == rows_max:
            break
        rows.append(row)
    for key, value in rows:
        ctx.replace(key, value, pack({**unpack_image(value), "mark": 0}))
    return rows[-1][0] + b"\x00" if len(rows) == rows_max else None


def pretend(patch: pytest.MonkeyPatch, level: int = tables.FEATURE_LEVEL + 1) -> None:
    allocate, required = commands._OPS["allocate_ids"]
    known: dict[str, Any] = {
        **commands._OPS,
        "mark_image": ({"number": integer(1)}, ("number",)),
        "allocate_ids": ({**allocate, "reason": text(commands.NAME_CHARS_MAX)}, required),
    }
    patch.setattr(tables, "FEATURE_LEVEL", level)
    patch.setattr(commands, "_OPS", known)
    patch.setattr(commands, "NEWER", {**commands.NEWER, "mark_image": level, "allocate_ids.reason": level})
    patch.setattr(commands, "_checks", cache(commands._checks.__wrapped__))
    for module in (commands, machine):
        patch.setattr(module, "OPS", frozenset(known))
    patch.setattr(machine, "_OPS", {**machine._OPS, "mark_image": mark_image})
    patch.setattr(levels, "MIGRATIONS", {level: mark_all})
    patch.setattr(levels, "MIGRATION_ROWS_MAX", ROWS_PER_STEP)


if __name__ == "__main__":
    pretend(pytest.MonkeyPatch())
    from raftreg.cli import main

    sys.exit(main.main())
