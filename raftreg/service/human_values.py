"""Parses durations, sizes and project IDs as people type them, and formats values for people to read."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from fractions import Fraction

from raftreg.service.handwritten_files import plain

_NUMBER = r"(\d{1,16}(?:\.\d{1,9})?|\.\d{1,9})"
_DAY_S = 86_400
_SECONDS = {"second": 1, "minute": 60, "hour": 3600, "day": _DAY_S}
_SHORT = {"s": "second", "sec": "second", "m": "minute", "min": "minute", "h": "hour", "hr": "hour", "d": "day"}
_DAYS = {"w": 7, "wk": 7, "week": 7, "mo": 30, "month": 30, "y": 365, "yr": 365, "year": 365}
_UNITS_S = (
    _SECONDS
    | {short: _SECONDS[name] for short, name in _SHORT.items()}
    | {name: days * _DAY_S for name, days in _DAYS.items()}
)
_PREFIXES = "KMGTP"
_WHOLE_MAX = 2**53 - 1


def duration_s(text: str) -> int:
    """Parse a duration such as 90, 15m, 1d12h or "2 weeks" into seconds, rounded up.

    A month has 30 days. Raises ValueError.
    """
    typed = plain(text).strip()
    if re.fullmatch(r"\d{1,9}", typed, re.ASCII):
        return int(typed)
    part = rf"{_NUMBER} *([A-Za-z]+)(?:,? +(?:and +)?)?"
    parts = re.findall(part, typed, re.ASCII) if re.fullmatch(f"(?:{part}){{1,7}}", typed, re.ASCII) else []
    if any(unit == "M" for _, unit in parts):
        raise ValueError(f"{text!r} could mean minutes or months: write min or months")
    units = [_UNITS_S.get(re.sub("(?<=..)s$", "", unit.lower()), 0) for _, unit in parts]
    if not units or 0 in units:
        raise ValueError(f"{text!r} is not a duration; write it like 90m, 12h, 7d, 1.5d, 1d12h or '2 weeks'")
    return math.ceil(sum(Fraction(number) * unit for (number, _), unit in zip(parts, units, strict=True)))


def size_bytes(text: str, bare_unit: int = 1) -> int:
    """Parse a size such as 2TB, "2 TiB" or 1.5t into bytes, rounded up. Raises ValueError.

    As in GNU's programs, TB is a power of 1000, and TiB and T are powers of 1024. A whole number without a unit counts
    in `bare_unit` bytes.
    """
    pattern = rf"{_NUMBER} *(?:([{_PREFIXES}])(I?B?)|(B|BYTES?))?"
    match = re.fullmatch(pattern, plain(text).strip().upper(), re.ASCII)
    if match is None or ("." in match[1] and not match[2]):
        raise ValueError(f"{text!r} is not a size; write it like 500GB, 1.5TiB or 2000000, without commas")
    number, prefix, suffix, in_bytes = match.groups()
    unit = 1 if in_bytes else bare_unit
    if prefix:
        unit = (1000 if suffix == "B" else 1024) ** (_PREFIXES.index(prefix) + 1)
    if (size := math.ceil(Fraction(number) * unit)) > _WHOLE_MAX:
        raise ValueError(f"{text!r} is more than {_WHOLE_MAX} bytes")
    return size


def keystone_form(text: str) -> str | None:
    """Normalise an ID to Keystone's 32 lower-case hex digits, ignoring dashes and spaces. Return None if it is no
    ID.
    """
    bare = re.sub(r"[\s-]", "", plain(text)).lower()
    return bare if re.fullmatch("[0-9a-f]{32}", bare) else None


def counted(number: int, noun: str) -> str:
    """Format a number with a noun in singular or plural, such as "1 image" or "2,000 images"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def listed(words: Sequence[str], conjunction: str = "and") -> str:
    """Join words as in a sentence, such as "a, b and c"."""
    return f"{', '.join(words[:-1])} {conjunction} {words[-1]}" if len(words) > 1 else "".join(words)


def duration_in_words(seconds: int) -> str:
    """Format a duration without rounding, such as "1 day 12 hours"."""
    parts = []
    for name, unit_s in reversed(_SECONDS.items()):
        number, seconds = divmod(seconds, unit_s)
        if number:
            parts.append(counted(number, name))
    return " ".join(parts) or "0 seconds"


def size_in_words(size: int) -> str:
    """Format a size in both decimal and binary units, such as "2 TB (1.82 TiB)", since they are easily confused."""
    if size < 1000:
        return counted(size, "byte")
    power = min((len(str(size)) - 1) // 3, len(_PREFIXES))
    prefix = _PREFIXES[power - 1]
    decimal, binary = (round(size / base**power, 2) for base in (1000, 1024))
    return f"{decimal:g} {prefix.replace('K', 'k')}B ({binary:g} {prefix}iB)"


def first_names(names: list[str], shown_max: int = 10) -> str:
    """Join names for a message, and only count those beyond the first `shown_max`."""
    more = f" and {len(names) - shown_max} more" if len(names) > shown_max else ""
    return ", ".join(names[:shown_max]) + more
