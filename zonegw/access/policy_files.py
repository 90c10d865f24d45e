"""Loads the operator's policy rules, from the same places and in the same order as oslo.policy.

oslo.policy parses the files, but they are opened here: its loader reports no line numbers, and supports only the
locale's encoding.
"""

import json
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from oslo_policy import policy as oslo

from raftreg.service import handwritten_files
from raftreg.service.causes import cause_of
from raftreg.service.mistakes import ConfigError, advice, warn, with_location
from zonegw.access.policy_defaults import DEFAULTS, ONLY_IN_GLANCE

WORD = "<word>"
"""The `kind` that marks a malformed policy term: a bare word such as `admin` is parsed as `<word>:admin`.

oslo.policy would parse such a word as "!" (never), which grants access under `not`.
"""
UNREADABLE = f"{WORD}:"
# Matches a rule's name, at the start of a line or within JSON, and the first character after its colon.
_ENTRY = re.compile(r"""(?:^ *|[{,] *(?=["']))(?:"([^"]+)"|'([^']+)'|([^\s"'#{]+?)(?= *:(?: |$))) *: *(?=(.?))""")
_WITHOUT_SPACE = re.compile(r"""^(["']?\w+["']?)(?::(?=\S)| *= *)(.*)""", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class WrittenRule:
    """A policy rule that the operator has written, with its file and line. `file` is None for a rule in the table
    [policy].

    `is_extra` marks a rule from a policy directory. Mistakes in such a rule don't prevent a start; the faulty
    terms grant nothing.
    """

    name: str
    rule: Any
    file: Path | None = None
    line: int | None = None
    is_extra: bool = False

    def format_problem(self, problem: str) -> str:
        """Prefix `problem` with the rule's location and name."""
        return with_location(self.file, self.line, f"{'' if self.file else 'policy.'}{self.name}: {problem}")


def directories_beside(file: Path | None) -> list[Path]:
    return [file.parent / "policy.d"] if file is not None and os.path.isdir(file.parent / "policy.d") else []


def written_rules(
    file: Path | None, directories: Sequence[Path], overrides: Mapping[str, Any]
) -> dict[str, WrittenRule]:
    """Read the operator's rules from `file`, `directories` and `overrides`, and return them by name. A later definition
    replaces an earlier one. Raises ConfigError.
    """
    try:
        rules = {} if file is None else _parse_rules(_read_text(file), file)
    except OSError as error:
        raise ConfigError(f"policy.file can't be read: {cause_of(error)}") from None
    for directory in directories:
        try:
            files = sorted(path for path in directory.iterdir() if path.is_file() and not path.name.startswith("."))
        except OSError as error:
            warn(f"policy.dirs: a directory is ignored: {cause_of(error)}")
            continue
        for path in files:
            rules |= _extra_rules(path, {*DEFAULTS, *rules})
    known = {*DEFAULTS, *ONLY_IN_GLANCE, *rules, "file", "dirs", "enforce_new_defaults"}
    if unknown := [name for name in overrides if name not in known]:
        raise ConfigError(*(f"policy.{name} is an unknown action; {advice(name, known)}" for name in unknown))
    if file is None and "get_tasks" in overrides:
        raise ConfigError("policy.get_tasks has no effect: policy.tasks_api_access decides who may read tasks")
    return rules | {name: WrittenRule(name, rule) for name, rule in overrides.items()}


def _extra_rules(file: Path, known: set[str]) -> dict[str, WrittenRule]:
    """Read the rules of a file in a policy directory. If it can't be parsed, warn, and make the `known` rules that it
    names allow nothing.

    Raises ConfigError if `_read_text` refuses the file, since the names of its rules are then unknown.
    """
    try:
        text = _read_text(file)
    except OSError as error:
        warn(f"policy.dirs: a file is ignored: {cause_of(error)}")
        return {}
    try:
        return {name: replace(rule, is_extra=True) for name, rule in _parse_rules(text, file).items()}
    except ConfigError as error:
        warn(error.problems[0])
    without_comments = re.sub("#.*", "", text)
    named = sorted(known.intersection(re.findall(r"(?m)(?:^|[{,])\W*?(\w+)\W? *[:=]", without_comments)))
    if named:
        warn(with_location(file, None, f"until this file is corrected, these rules allow nothing: {', '.join(named)}"))
    return {name: WrittenRule(name, UNREADABLE, file, is_extra=True) for name in named}


def _read_text(file: Path) -> str:
    text = handwritten_files.read_text(file)
    handwritten_files.require_plain_spaces(text, file)  # YAML would take such a character for a part of a name
    return text


def _document(text: str) -> Any:
    """Parse a policy in JSON or YAML. JSON may be indented with tabs, which YAML refuses."""
    with suppress(json.JSONDecodeError):
        return json.loads(text) or {}
    return oslo.parse_file_contents(text)


def _parse_rules(text: str, file: Path) -> dict[str, WrittenRule]:
    if not text:
        warn(with_location(file, None, "this file is empty; if it is meant to change no rule, write {} into it"))
    try:
        rules = {str(name): WrittenRule(str(name), rule, file) for name, rule in dict(_document(text)).items()}
    except (ValueError, TypeError, RecursionError) as error:
        raise _syntax_error(text, file, error) from None
    for number, line in enumerate(text.split("\n"), 1):
        for entry in _ENTRY.finditer(line.partition("#")[0]):
            if (before := rules.get(entry[1] or entry[2] or entry[3])) is None:
                continue
            written = rules[before.name] = replace(before, line=number)
            if before.line is not None:
                warn(
                    written.format_problem(
                        f"this replaces the rule in line {before.line}: remove one, or join them with `or`"
                    )
                )
            if entry[4] == "!" and "!!" not in line:  # YAML drops an unquoted "!", so the rule would mean its opposite.
                warn(
                    written.format_problem('this allows nothing; write "!" in quotes for that, or `not` before a term')
                )
                rules[before.name] = replace(written, rule=UNREADABLE)
    return rules


def _syntax_error(text: str, file: Path, error: Exception) -> ConfigError:
    problem = "policy.file is not YAML that maps names to rules"
    if entry := _WITHOUT_SPACE.search(text):
        hint = f"write a colon and a space after the name: {entry[1]}: {entry[2]}"
        return handwritten_files.syntax_error(file, text, handwritten_files.line_at(text, entry.start()), problem, hint)
    lines = re.findall(r"line (\d+), column", str(error)) or ["1"]
    # A block begins at the top, whereas an open quote or a key without a colon is noticed only in a later line.
    line = int(lines[0 if "while scanning" in str(error) else -1])
    hint = handwritten_files.tab_hint(error) or 'write each rule like "delete_image": "role:admin"'
    return handwritten_files.syntax_error(file, text, line, problem, hint)
