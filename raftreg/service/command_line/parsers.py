"""Parsers for commands of the form `PROGRAM NOUN VERB`, with examples in their help, and hints for mistyped words."""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Callable
from functools import partial
from typing import Any

from raftreg.service.mistakes import advice, nearest

DONE, FAILED, WRONG_USAGE, OUTCOME_UNKNOWN, CURSOR_GONE, AT_RISK = range(6)
Commands = Any
"""The type of the object that argparse's `add_subparsers` returns. argparse has no public name for it."""
Run = Callable[[argparse.Namespace], int]
"""The function of a command, which returns the exit status."""
Footer = Callable[[str], str]
"""A function that returns the end of a command's help, given the examples in that help."""

# An example may continue in lines that are indented further.
_EXAMPLE = re.compile(r"^  \S.*\n(?:   .*\n)*", re.MULTILINE)


class HelpFormatter(argparse.HelpFormatter):
    """A help formatter that wraps a description unless it already has line breaks."""

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        return text if "\n" in text else super()._fill_text(text, width, indent)


class CommandParser(argparse.ArgumentParser):
    """The parser of a program or one of its commands. It suggests the word that a user has probably meant.

    Its help ends with `examples`, or else with those of the parent's examples (`inherited`) that run this command.
    """

    def __init__(
        self,
        prog: str | None = None,
        *,
        examples: str | None = None,
        inherited: str = "",
        footer: Footer = lambda _examples: "",
        **options: Any,
    ) -> None:
        if examples is None:
            examples = "".join(one for one in _EXAMPLE.findall(inherited) if f"{one.strip()} ".startswith(f"{prog} "))
        defaults: dict[str, Any] = {
            "epilog": f"examples:\n{examples}{footer(examples)}",
            "formatter_class": HelpFormatter,
        }
        super().__init__(prog, **(defaults | options))
        self._child = partial(CommandParser, inherited=examples, footer=footer)

    def add_subparsers(self, **options: Any) -> Commands:
        options.setdefault("parser_class", self._child)
        return super().add_subparsers(**options)

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> tuple[Any, list[str]]:
        """Parse the arguments, and refuse surplus ones. argparse would pass them up to the program's parser, whose
        usage lacks this command's options.
        """
        arguments, surplus = super().parse_known_args(args, namespace)
        if surplus:
            self.error(f"unrecognized arguments: {' '.join(surplus)}{self._suggest_option(surplus[0])}")
        self._refuse_address_as_directory(arguments)
        return arguments, surplus

    def _refuse_address_as_directory(self, arguments: Any) -> None:
        """Exit with a hint if a command that has `--endpoint` got HOST:PORT as its argument DIR."""
        if "--endpoint" not in self._option_string_actions:
            return
        for action in self._get_positional_actions():
            if action.metavar == "DIR" and _is_address(word := str(getattr(arguments, action.dest))):
                self.error(f"{word} is not a directory; did you mean --endpoint {word}?")

    def _suggest_option(self, word: str) -> str:
        """Return a hint if a surplus argument looks like an option, or like the value of `--count` or `--config`."""
        options = self._option_string_actions
        if word.startswith("--"):
            meant = nearest(word.partition("=")[0], options, likeness=0.75)
            return f"; did you mean {meant}?" if meant else ""
        is_configuration = word.endswith(".toml") or os.path.isdir(word)
        for option, fits in (("--count", word.isdigit()), ("--config", is_configuration)):
            if fits and option in options:
                return f"; did you mean {option} {word}?"
        return ""

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        if isinstance(action, argparse._SubParsersAction) and value not in action.choices:
            self.error(f"unknown command {value!r}; {advice(value, action.choices)}")
        super()._check_value(action, value)


def _is_address(word: str) -> bool:
    """Return whether an argument has the form HOST:PORT, and is not the name of a file."""
    host, _, port = word.rpartition(":")
    return bool(host) and "/" not in host and port.isdigit() and not os.path.exists(word)


def add_command(
    commands: Commands,
    name: str,
    summary: str,
    run: Run,
    *,
    description: str | None = None,
    examples: str | None = None,
) -> argparse.ArgumentParser:
    """Add a command that calls `run`, and return its parser. `summary` is its line in the parent's help."""
    parser: argparse.ArgumentParser = commands.add_parser(
        name, help=summary, description=description or as_sentence(summary), examples=examples
    )
    parser.set_defaults(run=run)
    return parser


def add_noun(commands: Commands, name: str, summary: str, examples: str) -> Commands:
    """Add a group of commands, such as `image`, and return the object to which its verbs are added.

    `examples` has lines for each verb.
    """
    parser = commands.add_parser(name, help=summary, description=as_sentence(summary), examples=examples)
    return parser.add_subparsers(metavar="VERB", required=True)


def as_sentence(summary: str) -> str:
    return f"{summary[0].upper()}{summary[1:]}."


def commands_of(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """Return the parsers of a parser's commands, by name."""
    nested = (action for action in parser._actions if isinstance(action, argparse._SubParsersAction))
    return {name: command for action in nested for name, command in action.choices.items()}
