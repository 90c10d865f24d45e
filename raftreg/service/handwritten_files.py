"""Reads hand-written TOML and JSON, tolerating other encodings and pasted characters, and finds the line of each
key.
"""

from __future__ import annotations

import codecs
import json
import re
import tomllib
import unicodedata
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from raftreg.service.mistakes import ConfigError, warn, with_location

_SPACES = "\u00a0\u2000-\u200a\u202f\u205f\u3000"
_INVISIBLE = "\u00ad\u200b\u200e\u200f\u2060\ufeff\x08\x1a"
_QUOTES = {"“": '"', "”": '"', "„": '"', "«": '"', "»": '"', "‘": "'", "’": "'"}
_ODD = re.compile(f"[{_SPACES}{_INVISIBLE}{''.join(_QUOTES)}]")
_STRING = r'"(?:\\.|[^"\\\n])*+"'
_STRING_OR_COMMENT = rf"""(?s:"{{3}}(?:\\.|[^\\])*?"{{3,5}}|'{{3}}.*?'{{3,5}})|{_STRING}|'[^'\n]*'|#[^\n]*"""


def decode_text(content: bytes, file: Path) -> str:
    """Decode a file's UTF-8 or UTF-16 content, removing a byte-order mark and normalising line ends to "\\n".

    Invalid UTF-8 is read as Windows-1252, with a warning. Raises ConfigError if the content is not text.
    """
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        text = content.decode("utf-16", "replace")
    else:
        text = content.decode("utf-8-sig", "surrogateescape")
    if "\x00" in text:
        raise ConfigError(with_location(file, None, "this is not UTF-8 text: save it as plain text in UTF-8"))
    text = re.sub("\r+\n|\r", "\n", text)
    if other := re.search("[\udc80-\udcff]", text):
        warn(
            with_location(
                file, line_at(text, other.start()), "this is not UTF-8 and is read as Windows-1252: save it as UTF-8"
            )
        )
        text = text.translate({0xDC00 + n: bytes([n]).decode("cp1252", "replace") for n in range(0x80, 0x100)})
    return text


def line_at(text: str, position: int) -> int:
    return text.count("\n", 0, position) + 1


def odd_character(text: str) -> str | None:
    """Return the code and name of the first character that is invisible or only resembles a space or quote, or None."""
    match = _ODD.search(text)
    return f"U+{ord(match[0]):04X} ({unicodedata.name(match[0], 'control character').lower()})" if match else None


def plain(text: str) -> str:
    """Return the string with ASCII spaces and quotes in place of typographic ones, and without invisible characters."""
    return _ODD.sub(lambda match: _QUOTES.get(match[0], " " if match[0].isspace() else ""), text)


def with_plain_spaces(text: str, file: Path) -> str:
    """Replace non-ASCII spaces and remove invisible characters outside strings and comments. Warn once of each kind."""
    seen = set()

    def replace(match: re.Match[str]) -> str:
        if match[1] and match[1] not in seen:
            seen.add(match[1])
            remedy = "is read as a space: type a plain one" if plain(match[1]) else "is ignored: remove it"
            warn(with_location(file, line_at(text, match.start()), f"{odd_character(match[1])} {remedy}"))
        return plain(match[1]) if match[1] else match[0]

    return re.sub(f"{_STRING_OR_COMMENT}|([{_SPACES}{_INVISIBLE}])", replace, text) if _ODD.search(text) else text


def check_value(key: str, value: str) -> None:
    """Warn if a setting's value has invisible or typographic characters, or spaces at its ends."""
    if value != plain(value).strip():
        what = odd_character(value) or "a space at one end"
        warn(f"{key}: {value!r:.200} has {what}; did you mean {plain(value).strip()!r:.200}?")


def items_in(key: str, value: str) -> list[str]:
    """Split a list's item at commas and semicolons, and clean up the parts. Warn if that changes the item.

    Glance's own configuration separates the items of lists by commas.
    """
    items = [item for part in re.split("[,;]", plain(value)) if (item := part.strip())]
    if items != [value]:
        name = odd_character(value)
        odd = f" has {name} and" if name else ""
        warn(f"{key}: {value!r:.200}{odd} is read as {json.dumps(items, ensure_ascii=False):.200}: write that")
    return items


def syntax_error(file: Path, text: str, line: int | None, problem: str, hint: str = "") -> ConfigError:
    """Return the ConfigError for a syntax error. It doesn't quote the line, since the file may contain secrets."""
    if odd := odd_character(_line(text, line).partition("#")[0]):
        hint = f"the line has {odd}: type plain quotes and spaces"
    elif _line(text, line).startswith("```"):
        hint = "remove the lines with ```"
    return ConfigError(with_location(file, line, f"{problem}; {hint}" if hint else problem))


def _line(text: str, line: int | None) -> str:
    return "".join(text.split("\n")[line - 1 : line]) if line else ""


# TOML.

_TOML_HINTS = (
    (r"\s*(;|//)", "a comment begins with #"),
    (r"\s*[\w.]+\s*:", "write KEY = VALUE"),
    (r"[^=]*=\s*(True|False|TRUE|FALSE|(?i:yes|no|on|off))\s*(#|$)", "write true or false"),
    (r"[^=]*=\s*\d[\d.]*(,\d|\s*[A-Za-z])", "write a number like 1500 or 1.5: the unit is in the name of the key"),
    (r'[^=]*=\s*"[^"]*\\', "put a string with backslashes in single quotes"),
    (r"""[^=]*=\s*(?!(true|false|[-\d_]+(\.\d+)?)\s*(#|$))[^\s"'\[{]""", "put a string in double quotes"),
)


def parse_toml(text: str, file: Path) -> dict[str, Any]:
    """Parse the TOML text of `file`. Raises ConfigError with the line, and with a hint for common mistakes."""
    try:
        return tomllib.loads(with_plain_spaces(text, file) + "\n")
    except (ValueError, RecursionError) as error:
        position = re.search(r"at line (\d+)", str(error))
        line = int(position[1]) if position else None
        hint = next((hint for form, hint in _TOML_HINTS if re.match(form, _line(text, line))), "")
        raise syntax_error(file, text, line, f"this is not TOML: {error}", hint) from None


def toml_lines(text: str) -> dict[str, int]:
    """Return the line number of each key and table in TOML text. A table in a list is listed by position and by
    `name`.
    """
    tables: list[tuple[list[str], dict[str, int]]] = [([""], {})]
    counts: Counter[str] = Counter()
    for number, line in enumerate(re.sub("[\"' \t]", "", plain(text)).split("\n"), 1):
        if header := re.match(r"(\[\[?)([^\]]+)\]", line):
            counts[header[2]] += 1
            numbered = [f"{header[2]}[{counts[header[2]]}]"] if header[1] == "[[" else []
            tables.append(([header[2], *numbered], {"": number}))
        elif assignment := re.match(r"([^#=]+)=([^#]*)", line):
            names, keys = tables[-1]
            keys[assignment[1]] = number
            if assignment[1] == "name":
                names.append(f"{names[0]}[{assignment[2]}]")
    return {
        f"{name}.{key}".strip("."): number
        for names, keys in reversed(tables)
        for name in names
        for key, number in keys.items()
    }


# JSON.


def parse_json(text: str, file: Path) -> Any:
    """Parse the JSON text of `file`, and warn of duplicate keys in an object. Raises ConfigError."""
    has_doubles = False

    def to_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        nonlocal has_doubles
        decoded_object = dict(pairs)
        has_doubles |= len(decoded_object) < len(pairs)
        return decoded_object

    try:
        document = json.loads(with_plain_spaces(text, file), object_pairs_hook=to_object)
    except json.JSONDecodeError as error:
        hint = "it needs double quotes, and allows no comments and no comma after a last item"
        raise syntax_error(file, text, error.lineno, f"this is not JSON: {error}", hint) from None
    except (ValueError, RecursionError) as error:
        raise syntax_error(file, text, None, f"this is not JSON: {error}") from None
    if not has_doubles:
        return document
    first: dict[str, int] = {}
    for key, line in _json_keys(text):
        if key in first:
            warn(with_location(file, line, f"{key} replaces the one in line {first[key]}: remove one of them"))
        first[key] = line
    return document


def json_lines(text: str) -> dict[str, int]:
    """Return the line number of each key, and of each object in a list, in valid JSON text."""
    return dict(_json_keys(text))


def _json_keys(text: str) -> Iterator[tuple[str, int]]:
    path: list[str | int] = []
    line = 1
    before = ""

    def key() -> str:
        return "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in path).removeprefix(".")

    for token in re.findall(rf"{_STRING}|[\[\]{{}},:\n]", text):
        if token == "\n":
            line += 1
            continue
        if token in "[{":
            if path and isinstance(path[-1], int):
                yield key(), line
            path.append(1 if token == "[" else "")
        elif token in "]}":
            path.pop()
        elif token == ":":
            path[-1] = json.loads(before)
            yield key(), line
        elif token == "," and isinstance(path[-1], int):
            path[-1] += 1
        before = token
