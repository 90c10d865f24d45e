"""Replaces attributes of the product's modules and classes for a while."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

Patches = list[tuple[Any, str, Any]]
"""A list of attributes to replace, each as (module or class, attribute name, replacement)."""


@contextlib.contextmanager
def replaced(patches: Patches) -> Iterator[None]:
    """Replace attributes of modules and classes until the block ends."""
    saved = [(owner, name, getattr(owner, name)) for owner, name, _ in patches]
    for owner, name, replacement in patches:
        setattr(owner, name, replacement)
    try:
        yield
    finally:
        for owner, name, original in saved:
            setattr(owner, name, original)
