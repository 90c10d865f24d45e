"""Parses Glance's configuration files as oslo.config does, and tracks which options were used for the gateway's
configuration.

No error message contains an option's value, which may be a secret.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from oslo_config import cfg, iniparser, types

from raftreg.service import handwritten_files
from raftreg.service.mistakes import ConfigError, with_location
from zonegw.cli.from_glance.files import Files, text_of

_NOTIFICATIONS = "oslo_messaging_notifications"
_RABBIT = "oslo_messaging_rabbit"
# Deprecated option names that some Glance release reads. `_RENAMED` applies in any section.
_RENAMED = {
    "auth_plugin": "auth_type",
    "user_name": "username",
    "user-name": "username",
    "tenant_name": "project_name",
    "tenant-name": "project_name",
    "rabbit_use_ssl": "ssl",
    "rabbit_durable_queues": "amqp_durable_queues",
    "kombu_ssl_ca_certs": "ssl_ca_file",
    "kombu_ssl_certfile": "ssl_cert_file",
    "kombu_ssl_keyfile": "ssl_key_file",
}
_MOVED_FROM_DEFAULT = {
    **{name: ("image_format", name) for name in ("disk_formats", "container_formats")},
    **{name: ("oslo_policy", name) for name in ("policy_file", "policy_dirs", "policy_default_rule")},
    **{f"notification_{name}": (_NOTIFICATIONS, name) for name in ("driver", "topics", "transport_url")},
    **{name: (_RABBIT, name) for name in ("amqp_durable_queues", "amqp_auto_delete")},
    **{name: (_RABBIT, new) for name, new in _RENAMED.items() if name.startswith(("rabbit_", "kombu_"))},
}
_OF_OTHER_PROGRAMS = {"glance-scrubber.conf": "scrub_time", "glance-cache.conf": "image_cache_max_size"}


@dataclass
class Assignment:
    section: str
    name: str
    value: str
    file: Path
    line: int
    is_used: bool = False

    @property
    def option(self) -> tuple[str, str]:
        """The option's current (section, name), with deprecated names resolved."""
        moved = _MOVED_FROM_DEFAULT.get(self.name) if self.section == "DEFAULT" else None
        return moved or (self.section, _RENAMED.get(self.name, self.name))

    def error(self, problem: str) -> ConfigError:
        return ConfigError(with_location(self.file, self.line, f"[{self.section}] {self.name} {problem}"))


class _Parser(iniparser.BaseParser):
    def __init__(self, file: Path) -> None:
        self._file = file
        self._section = ""
        self.found: list[Assignment] = []
        text = text_of(file)
        try:
            self.parse([*text.split("\n"), ""])
        except iniparser.ParseError as error:
            hint = "write [SECTION] or NAME = VALUE at the start of a line"
            raise handwritten_files.syntax_error(file, text, error.lineno, error.msg, hint) from None

    def new_section(self, section: str) -> None:
        self._section = _normal(section)

    def assignment(self, key: str, value: list[str]) -> None:
        line = self.lineno - len(value)
        if not self._section:
            raise ConfigError(with_location(self._file, line, "an option appears before the first [SECTION]"))
        self.found.append(Assignment(self._section, key, "\n".join(value), self._file, line))


def _normal(section: str) -> str:
    return section if section == "DEFAULT" else section.lower()


class Options:
    """All options in Glance's configuration files. If an option is assigned twice, the later assignment wins. The
    constructor raises ConfigError.
    """

    def __init__(self, given: Sequence[Path]) -> None:
        self.files = Files(given)
        self.assignments: list[Assignment] = []
        for file in self.files.read:  # within a file, the current name overrides a deprecated one
            self.assignments += sorted(
                _Parser(file).found, key=lambda assignment: assignment.option == (assignment.section, assignment.name)
            )
        if all(assignment.file.name == "glance-image-import.conf" for assignment in self.assignments):
            raise ConfigError(f"{given[0]} sets no option: name the glance-api.conf that Glance runs with")
        for other, name in _OF_OTHER_PROGRAMS.items():
            for file in self.files.beside(other):
                self.assignments += [
                    assignment for assignment in _Parser(file).found if assignment.option == ("DEFAULT", name)
                ]

    def override(self, section: str, values: Mapping[str, str], file: Path) -> None:
        """Override options of `section` with values that Glance takes from another source, such as its paste file.
        `$NAME` is not substituted in them.
        """
        self.assignments += [
            Assignment(section, name, value.replace("$", "$$"), file, 0) for name, value in values.items()
        ]

    def expanded(self, assignment: Assignment) -> str:
        """Return an assignment's value after oslo.config's substitution of `$NAME`.

        oslo.config is given the parsed values as defaults. If it read the files itself, it would fetch the remote
        sources in `config_source`.
        """
        if "$" not in assignment.value:
            return assignment.value
        conf = cfg.ConfigOpts()
        conf([], default_config_files=[], default_config_dirs=[], use_env=False)
        latest = {other.option: other.value for other in self.assignments} | {
            (assignment.section, "asked"): assignment.value
        }
        for (section, name), value in latest.items():
            for group in (section, None) if section == "DEFAULT" else (section,):
                with suppress(ValueError, cfg.DuplicateOptError):  # not a valid name for a Glance option
                    conf.register_opt(cfg.StrOpt(name, default=value), group)
        for section, name in re.findall(r"\$\{?(?:(\w+)\.)?(\w+)", re.sub(r"[$\\]\$", "", assignment.value)):
            self.section(section or assignment.section, "DEFAULT").assignments(
                name
            )  # marks the referenced option as used
        try:
            return str(conf[assignment.section]["asked"])
        except (cfg.Error, RecursionError):
            raise assignment.error(
                "refers to itself, or to an option that has no value: write the value, or $$ for a dollar sign"
            ) from None

    def section(self, *names: str) -> "Section":
        """Return a view of the options in the sections `names`. An option that one section lacks is taken from the
        next.
        """
        return Section(self, [_normal(name) for name in names])


@dataclass
class Section:
    """Typed access to the options in a section of Glance's configuration. Reading an option marks it as used.

    The typed getters raise ConfigError for an invalid value.
    """

    options: Options
    names: list[str]

    def assignments(self, name: str) -> list[Assignment]:
        for section in self.names:
            if found := [assignment for assignment in self.options.assignments if assignment.option == (section, name)]:
                for assignment in found:
                    assignment.is_used = True
                return found
        return []

    def parsed(self, name: str, kind: Callable[[str], Any], wanted: str) -> Any:
        """Return an option's value converted by `kind`, or None if it is unset. `wanted` describes valid values for the
        ConfigError.
        """
        if not (assignments := self.assignments(name)):
            return None
        text = self.options.expanded(assignments[-1])
        if re.search(r"\s[#;]\s|\n\w+\s*=", text) or handwritten_files.odd_character(text):
            raise assignments[-1].error(
                "has a comment, an indented option or an odd character in its value: remove that"
            )
        try:
            return kind(text)
        except ValueError:
            raise assignments[-1].error(f"must be {wanted}") from None

    def text(self, name: str) -> str | None:
        """Return an option's value as a string, or None if it is unset or empty."""
        return self.parsed(name, str, "a string") or None

    def secret(self, name: str) -> str | None:
        assignments = self.assignments(name)
        if not assignments:
            return None
        return self.options.expanded(assignments[-1]) or None

    def repeated(self, name: str) -> list[str]:
        return [self.options.expanded(assignment) for assignment in self.assignments(name)]

    def flag(self, name: str) -> bool | None:
        value: bool | None = self.parsed(name, types.Boolean(), "true or false")
        return value

    def number(self, name: str) -> int | None:
        value: int | None = self.parsed(name, types.Integer(), "a whole number")
        return value

    def items(self, name: str, kind: Callable[[str], Any] = str) -> list[Any] | None:
        """Return the items of a comma-separated option, converted by `kind`, or None if it is unset.

        Brackets around the list and quotes around its items, which some of Glance's options have, are removed.
        """

        def split(text: str) -> list[Any]:
            parts = (part.strip().strip("'\"") for part in re.sub(r"(?s)^\[(.*)\]$", r"\1", text).split(","))
            return [kind(part) for part in parts if part]

        values: list[Any] | None = self.parsed(name, split, "a comma-separated list")
        return values

    def pairs(self, name: str) -> dict[str, str]:
        return self.parsed(name, types.Dict(), "a comma-separated list of NAME:VALUE") or {}
