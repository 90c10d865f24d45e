"""The result of translating Glance's configuration: the settings that are carried over, and a report on the rest."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from zonegw.cli.from_glance.files import text_of
from zonegw.cli.from_glance.options import Section

MISSING = "the file is neither at its path nor beside Glance's configuration"


@dataclass
class Carried:
    """The settings and files that are carried over from Glance's configuration, with notes for the operator.

    `values` go into zonegw.toml, and `files` are written beside it. `left_out` maps each dropped option to the reason.
    `problems` describes differences in access control. `read` lists Glance's configuration files.
    """

    values: dict[str, Any] = field(default_factory=dict)
    files: dict[str, bytes] = field(default_factory=dict)
    left_out: dict[str, str] = field(default_factory=dict)
    to_do: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    read: list[Path] = field(default_factory=list)

    def set(self, table: str, **values: Any) -> None:
        """Set keys in a table of zonegw.toml, such as "auth.keystone". Values that are None are skipped."""
        if found := without_none(**values):
            target = self.values
            for name in table.split("."):
                target = target.setdefault(name, {})
            target |= found

    def add_file(self, name: str, text: str | None) -> str | None:
        """Add a file to be written beside zonegw.toml, and return its name. If `text` is None, add nothing and return
        None.
        """
        if text is None:
            return None
        self.files[name] = text.encode()
        return name

    def copy(self, name: str, section: Section, option: str) -> str | None:
        """Add a copy, called `name`, of the file that a Glance option names. Return `name`, or None if the option is
        unset or the file is missing.

        A copy is needed because the gateway's user often can't read Glance's files.
        """
        if not (named := section.text(option)):
            return None
        if file := section.options.files.find(named):
            return self.add_file(name, text_of(file))
        self.leave_out(section, option, MISSING)
        self.to_do.append(f"{named} was not found: if Glance needs this {option}, so does the gateway")
        return None

    def leave_out(self, section: Section, option: str, reason: str) -> None:
        self.left_out[f"[{section.names[0]}] {option}"] = reason

    def report_problem(self, section: Section, option: str, reason: str) -> None:
        """Record that a Glance option is not carried over, and report that as a problem because it affects access
        control.
        """
        self.leave_out(section, option, reason)
        self.problems.append(f"[{section.names[0]}] {option}: {reason}")

    def report(self) -> str:
        lines = [f"read {file}" for file in self.read]
        if self.left_out:
            lines.append("not carried over from Glance:")
        for reason in dict.fromkeys(self.left_out.values()):
            lines += [f"  {reason}:", *(f"    {name}" for name, own in self.left_out.items() if own == reason)]
        lines += [f"to do: {text}" for text in self.to_do]
        return "\n".join([*lines, *(f"problem: {text}" for text in self.problems)])


def without_none(**values: Any) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}
