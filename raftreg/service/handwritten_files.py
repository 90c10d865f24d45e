"""Reads the files that users write: decodes them, parses TOML and JSON, and names the line and cause of a mistake.

Nothing is guessed or repaired. A file is UTF-8, or UTF-16 with a byte-order mark, and any other is refused: a short
file in a code page such as Windows-1252 is valid in many others too, and any file may hold a secret.
"""

from __future__ import annotations

import io
import json
import logging
import math
import re
import sys
import tomllib
import unicodedata
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import charset_normalizer

from raftreg.service.mistakes import ConfigError, warn, with_location

_SPACES = "\u00a0\u2000-\u200a\u202f\u205f\u3000"
_INVISIBLE = "\u00ad\u200b\u200e\u200f\u2060\ufeff\x08\x1a"
_QUOTES = {"“": '"', "”": '"', "„": '"', "«": '"', "»": '"', "‘": "'", "’": "'"}
_ODD = re.compile(f"[{_SPACES}{_INVISIBLE}{''.join(_QUOTES)}]")
_STRING = r'"(?:\\.|[^"\\\n])*+"'
_STRING_OR_COMMENT = rf"""(?s:"{{3}}(?:\\.|[^\\])*?"{{3,5}}|'{{3}}.*?'{{3,5}})|{_STRING}|'[^'\n]*'|#[^\n]*"""
# No content is valid in both. charset-normalizer tries "utf_16" only after a byte-order mark.
_ENCODINGS = ["utf_8", "utf_16"]
_STANDARD_INPUT = Path("standard input")

logging.getLogger("charset_normalizer").setLevel(logging.INFO)  # it logs each call, and secrets are read per request


def read_text(file: Path) -> str:
    """Read a file that a user wrote, and decode it with `decode_text`. Raises OSError and ConfigError."""
    return decode_text(file.read_bytes(), file)


def input_lines() -> Iterator[str]:
    """Yield the lines of standard input, decoded with `decode_text`, without waiting for the end of the input."""
    content = b""
    for block in iter(sys.stdin.buffer.read1, b""):  # type: ignore[union-attr]
        content += block
        if content.endswith((b"\n", b"\n\x00")):  # the second is a line end in UTF-16
            yield from decode_text(content, _STANDARD_INPUT).removesuffix("\n").split("\n")
            content = b""
    yield from decode_text(content, _STANDARD_INPUT).split("\n")


def decode_text(content: bytes, file: Path) -> str:
    """Return the text of `file` without a byte-order mark, and with "\\n" as its line end.

    Raises ConfigError unless `content` is UTF-8, or UTF-16 with a byte-order mark. The message quotes no content.
    """
    # Without a threshold, valid text is accepted even if it resembles no language, as a password doesn't.
    match = charset_normalizer.from_bytes(
        content, cp_isolation=_ENCODINGS, threshold=math.inf, preemptive_behaviour=False
    ).best()
    if match is None or "\x00" in str(match):
        raise _encoding_error(content, file)
    return io.StringIO(str(match), newline=None).read()


def _encoding_error(content: bytes, file: Path) -> ConfigError:
    """Return the error for content that `decode_text` refuses, with the first line that is not UTF-8 text."""
    for number, line in enumerate(content.splitlines(), 1):
        if b"\x00" in line:
            cause = "it has a null byte, as in binary files, or in UTF-16 that is cut off or has no byte-order mark"
        elif line.decode(errors="ignore").encode() != line:
            cause = "it has a character in another encoding, such as Windows-1252"
        else:
            continue
        return ConfigError(with_location(file, number, f"this line is not UTF-8: {cause}; save the file as UTF-8"))
    raise AssertionError("charset-normalizer refused UTF-8")


def line_at(text: str, position: int) -> int:
    return text.count("\n", 0, position) + 1


def odd_character(text: str) -> str | None:
    """Return the code and name of the first character that is invisible or only resembles a space or quote, or None."""
    match = _ODD.search(text)
    return f"U+{ord(match[0]):04X} ({unicodedata.name(match[0], 'control character').lower()})" if match else None


def plain(text: str) -> str:
    """Return the string with ASCII spaces and quotes in place of typographic ones, and without invisible characters."""
    return _ODD.sub(lambda match: _QUOTES.get(match[0], " " if match[0].isspace() else ""), text)


def require_plain_spaces(text: str, file: Path) -> None:
    """Raise ConfigError if a non-ASCII space or an invisible character stands outside strings and comments."""
    if not _ODD.search(text):
        return
    for match in re.finditer(f"{_STRING_OR_COMMENT}|([{_SPACES}{_INVISIBLE}])", text):
        if match[1]:
            remedy = "type a plain space instead" if match[1].isspace() else "remove it"
            problem = f"the line has {odd_character(match[1])}: {remedy}"
            raise ConfigError(with_location(file, line_at(text, match.start()), problem))


def require_plain(key: str, value: str) -> None:
    """Raise ConfigError if a setting's value has invisible or typographic characters."""
    if odd := odd_character(value):
        raise ConfigError(f"{key}: {value!r:.200} has {odd}; type it with plain characters: {plain(value)!r:.200}")


def check_value(key: str, value: str) -> None:
    """Warn if a setting's value has invisible or typographic characters, or spaces at its ends."""
    if value != plain(value).strip():
        what = odd_character(value) or "a space at one end"
        warn(f"{key}: {value!r:.200} has {what}; did you mean {plain(value).strip()!r:.200}?")


def items_in(key: str, value: str) -> list[str]:
    """Split a list's item at commas and semicolons, and strip the parts. Warn if that changes the item.

    Glance's own configuration separates the items of lists by commas. Raises ConfigError if the item has invisible or
    typographic characters: it would match nothing, so in a deny list it would deny nothing.
    """
    require_plain(key, value)
    items = [item for part in re.split("[,;]", value) if (item := part.strip())]
    if items != [value]:
        warn(f"{key}: {value!r:.200} is read as {json.dumps(items, ensure_ascii=False):.200}: write that")
    return items


def syntax_error(file: Path, text: str, line: int | None, problem: str, hint: str = "") -> ConfigError:
    """Return the ConfigError for a syntax error. It doesn't quote the line, since the file may contain secrets."""
    if odd := odd_character(_line(text, line).partition("#")[0]):
        hint = f"the line has {odd}: type plain quotes and spaces"
    elif _line(text, line).startswith("```"):
        hint = "remove the lines with ```"
    return ConfigError(with_location(file, line, f"{problem}; {hint}" if hint else problem))


def tab_hint(error: Exception) -> str:
    """Return a hint for `syntax_error` if PyYAML has raised `error` because of a tab, otherwise an empty string."""
    return "the line has a tab: type spaces instead" if "found character '\\t'" in str(error) else ""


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
    require_plain_spaces(text, file)
    try:
        return tomllib.loads(text + "\n")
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
    for number, line in enumerate(re.sub("[\"' \t]", "", text).split("\n"), 1):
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

    require_plain_spaces(text, file)
    try:
        document = json.loads(text, object_pairs_hook=to_object)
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
