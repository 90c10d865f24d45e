"""Converts a command's result to and from the form that is stored for retries, which omits the images."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from raftreg.state.context import Context
from raftreg.state.encoding.image_rows import read_image
from raftreg.state.schema import Result


def without_images(result: Result) -> Result:
    """Return a result as it is stored for retries: without copies of images."""
    kind = "ok" if "ok" in result else "error"
    kept: dict[str, Any] = cast(Any, result)[kind].copy()
    if "image" in kept:
        kept["image"] = None
    if "cause" in kept:
        kept["cause"] = {name: value for name, value in kept["cause"].items() if name != "image"}
    if "results" in kept:
        kept["results"] = [without_images(inner) for inner in kept["results"]]
    return cast(Result, {kind: kept})


def with_current_images(ctx: Context, result: Result) -> Result:
    """Return a stored result for a retry, with the current state of each image that the command wrote (None if
    deleted).
    """
    ((kind, body),) = result.items()
    current = dict(cast("Mapping[str, Any]", body))
    if "image" in current and "number" in current:
        current["image"] = read_image(ctx.view, current["number"])
    if "results" in current:
        current["results"] = [with_current_images(ctx, inner) for inner in current["results"]]
    return cast(Result, {kind: current})
