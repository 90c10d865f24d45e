"""What is carried over from Glance, and what is not."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from zonegw.cli.from_glance.files import text_of
from zonegw.cli.from_glance.options import Section

MISSING = "the file is neither at its path nor beside Glance's configuration"


@dataclass
class Carried:
    """`values` are a part of zonegw.toml, and `files` lie beside it. `left_out` has a reason for each option.
    `problems` are the differences in who may do what. `read` are Glance's files with options."""

    values: dict[str, Any] = field(default_factory=dict)
    files: dict[str, bytes] = field(default_factory=dict)
    left_out: dict[str, str] = field(default_factory=dict)
    to_do: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    read: list[Path] = field(default_factory=list)

    def set(self, table: str, **values: Any) -> None:
        """Set the keys whose value is not None."""
        if found := given(**values):
            target = self.values
            for name in table.split("."):
                target = target.setdefault(name, {})
            target |= found

    def file(self, name: str, text: str | None) -> str | None:
        """Add a file if there is a text for it; returns its name."""
        if text is None:
            return None
        self.files[name] = text.encode()
        return name

    def copy(self, name: str, section: Section, option: str) -> str | None:
        """The same for a file that an option names. The gateway's user often can't read Glance's own."""
        if not (named := section.text(option)):
            return None
        if file := section.options.files.find(named):
            return self.file(name, text_of(file))
        self.leave_out(section, option, MISSING)
        self.to_do.append(f"{named} was not found: if Glance needs this {option}, so does the gateway")
        return None

    def leave_out(self, section: Section, option: str, reason: str) -> None:
        self.left_out[f"[{section.names[0]}] {option}"] = reason

    def problem(self, section: Section, option: str, reason: str) -> None:
        """Leave out an option that changes who may do what."""
        self.leave_out(section, option, reason)
        self.problems.append(f"[{section.names[0]}] {option}: {reason}")

    def report(self) -> str:
        lines = [f"read {file}" for file in self.read] + (["not carried over from Glance:"] if self.left_out else [])
        for reason in dict.fromkeys(self.left_out.values()):
            lines += [f"  {reason}:", *(f"    {name}" for name, own in self.left_out.items() if own == reason)]
        lines += [f"to do: {text}" for text in self.to_do]
        return "\n".join([*lines, *(f"problem: {text}" for text in self.problems)])


def given(**values: Any) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}
