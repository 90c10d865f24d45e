"""Glance's configuration files, read as oslo.config does. It remembers which options were asked for.

No message has the value of an option, which may be a secret.
"""

import configparser
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from oslo_config import iniparser, types

from raftreg.service import typed_files
from raftreg.service.causes import cause_of
from raftreg.service.mistakes import ConfigError, at

_VARIABLE = re.compile(r"[$\\]\$|\$([_a-z][._a-z0-9]*)|\$\{([_a-z][._a-z0-9]*)\}", re.IGNORECASE)
_VARIABLES_DEPTH_MAX = 8


@dataclass
class Assignment:
    section: str
    name: str
    value: str
    file: Path
    line: int
    is_used: bool = False

    def error(self, problem: str) -> ConfigError:
        return ConfigError(at(self.file, self.line, f"[{self.section}] {self.name} {problem}"))


def text_of(file: Path) -> str:
    """Raises ConfigError."""
    try:
        return typed_files.decoded(file.read_bytes(), file)
    except OSError as error:
        raise ConfigError(f"a file of Glance can't be read: {cause_of(error)}") from None


def sections_in(file: Path) -> dict[str, dict[str, str]]:
    """One of the files that Glance reads with Python's own parser. Raises ConfigError."""
    parser = configparser.ConfigParser()
    try:
        parser.read_string(text_of(file))
        return {name: dict(parser[name]) for name in parser.sections()}
    except configparser.Error as error:
        line = getattr(error, "lineno", None) or getattr(error, "errors", [[None]])[0][0]
        problem = "write each [SECTION] and each NAME = VALUE once, and %% for a percent sign"
        raise ConfigError(at(file, line, problem)) from None


class _Parser(iniparser.BaseParser):
    def __init__(self, file: Path) -> None:
        self._file, self._section = file, ""
        self.found: list[Assignment] = []
        text = text_of(file)
        try:
            self.parse([*text.split("\n"), ""])
        except iniparser.ParseError as error:
            hint = "write [SECTION] or NAME = VALUE at the start of a line"
            raise typed_files.syntax_error(file, text, error.lineno, error.msg, hint) from None

    def new_section(self, section: str) -> None:
        self._section = _normal(section)

    def assignment(self, key: str, value: list[str]) -> None:
        line = self.lineno - len(value)
        if not self._section:
            raise ConfigError(at(self._file, line, "an option stands before the first [SECTION]"))
        self.found.append(Assignment(self._section, key, "\n".join(value), self._file, line))


def _normal(section: str) -> str:
    return section if section == "DEFAULT" else section.lower()


def _files(given: Sequence[Path]) -> list[Path]:
    """With those that Glance reads beside the first one. Later files override earlier ones."""
    first = given[0] / "glance-api.conf" if (given[0] / "glance-api.conf").is_file() else given[0]
    imports, more = first.parent / "glance-image-import.conf", first.parent / f"{first.name}.d"
    places = [*filter(Path.exists, [imports]), first, *filter(Path.exists, [more]), *given[1:]]
    found = [file for place in places for file in (sorted(place.glob("*.conf")) if place.is_dir() else [place])]
    return list(dict.fromkeys(reversed(found)))[::-1]


class Options:
    """All options in the files and directories. Raises ConfigError."""

    def __init__(self, given: Sequence[Path]) -> None:
        self.assignments = [one for file in _files([path.absolute() for path in given]) for one in _Parser(file).found]
        if not self.assignments:
            raise ConfigError(f"{given[0]} sets no option: name the glance-api.conf that Glance runs with")

    def section(self, *names: str) -> "Section":
        """An option that the first section lacks is taken from the next."""
        return Section(self, [_normal(name) for name in names])

    def path(self, name: str) -> Path:
        """A file that an option names. Relative names are sought beside the configuration files."""
        places = [directory / name for directory in dict.fromkeys(one.file.parent for one in self.assignments)]
        return next(filter(Path.exists, places), places[0])


@dataclass
class Section:
    """Each method raises ConfigError for a value that Glance would refuse."""

    options: Options
    names: list[str]

    def _assignments(self, name: str) -> list[Assignment]:
        for section in self.names:
            if found := [one for one in self.options.assignments if (one.section, one.name) == (section, name)]:
                for one in found:
                    one.is_used = True
                return found
        return []

    def _expanded(self, one: Assignment, depth: int = 0) -> str:
        def value_of(found: re.Match[str]) -> str:
            if not (variable := found[1] or found[2]):
                return "$"
            section, _, name = variable.rpartition(".")
            others = self.options.section(section or one.section, "DEFAULT")._assignments(name)
            if not others or depth == _VARIABLES_DEPTH_MAX:
                raise one.error("refers to an option that has no value: write the value, or $$ for a dollar sign")
            return self._expanded(others[-1], depth + 1)

        return _VARIABLE.sub(value_of, one.value)

    def parsed(self, name: str, kind: Callable[[str], Any], wanted: str) -> Any:
        """None if the option is not set."""
        if not (found := self._assignments(name)):
            return None
        text = self._expanded(found[-1])
        if re.search(r"\s[#;]\s|\n\w+\s*=", text) or typed_files.odd_character(text):
            raise found[-1].error("has a comment, an indented option or an odd character in its value: remove that")
        try:
            return kind(text)
        except ValueError:
            raise found[-1].error(f"must be {wanted}") from None

    def text(self, name: str) -> str | None:
        """None also for an empty value."""
        return self.parsed(name, str, "a string") or None

    def secret(self, name: str) -> str | None:
        return self.repeated(name)[-1] or None if self._assignments(name) else None

    def repeated(self, name: str) -> list[str]:
        return [self._expanded(one) for one in self._assignments(name)]

    def flag(self, name: str) -> bool | None:
        found: bool | None = self.parsed(name, types.Boolean(), "true or false")
        return found

    def number(self, name: str) -> int | None:
        found: int | None = self.parsed(name, types.Integer(), "a whole number")
        return found

    def items(self, name: str, kind: Callable[[str], Any] = str) -> list[Any] | None:
        """Some of Glance's lists stand in brackets, with quotes around their items."""

        def split(text: str) -> list[Any]:
            parts = (part.strip().strip("'\"") for part in re.sub(r"(?s)^\[(.*)\]$", r"\1", text).split(","))
            return [kind(part) for part in parts if part]

        found: list[Any] | None = self.parsed(name, split, "a list with commas")
        return found

    def pairs(self, name: str) -> dict[str, str]:
        return self.parsed(name, types.Dict(), "a list of NAME:VALUE with commas") or {}
