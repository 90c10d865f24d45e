"""Units of size, in bytes."""

from __future__ import annotations

MIB = 1 << 20
