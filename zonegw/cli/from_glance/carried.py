"""What is carried over from Glance, and what is not."""

from dataclasses import dataclass, field
from typing import Any

from zonegw.cli.from_glance.options import Section, text_of


@dataclass
class Carried:
    """`values` are a part of zonegw.toml, and `files` lie beside it. `left_out` has a reason for each option."""

    values: dict[str, Any] = field(default_factory=dict)
    files: dict[str, bytes] = field(default_factory=dict)
    left_out: dict[str, str] = field(default_factory=dict)
    to_do: list[str] = field(default_factory=list)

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
        named = section.text(option)
        return self.file(name, text_of(section.options.path(named))) if named else None

    def leave_out(self, section: Section, option: str, reason: str) -> None:
        self.left_out[f"[{section.names[0]}] {option}"] = reason

    def report(self) -> str:
        lines = ["not carried over from Glance:"] if self.left_out else []
        for reason in dict.fromkeys(self.left_out.values()):
            lines += [f"  {reason}:", *(f"    {name}" for name, own in self.left_out.items() if own == reason)]
        return "\n".join([*lines, *(f"to do: {text}" for text in self.to_do)])


def given(**values: Any) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}
