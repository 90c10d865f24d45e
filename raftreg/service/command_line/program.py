"""Builds a program's command line from a table, and imports only the command that the user has typed."""

from __future__ import annotations

import argparse
import gc
import importlib
import io
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple

from raftreg.service.command_line.parsers import DONE, CommandParser, Commands, Footer, HelpFormatter, add_command

_SHELLS = ("bash", "zsh")
_COMPLETION = """\
Print the shell's completion script. The Debian package has installed it already. Otherwise save it once:

  bash: as ~/.local/share/bash-completion/completions/{0}
  zsh:  as _{0} in a directory of $fpath"""


class Command(NamedTuple):
    """A row in a program's table of commands.

    `summary` is the command's line in the program's help. `source` names the function `add(commands, summary)` that
    builds its parser, as "MODULE:FUNCTION" within the program's package. By default that is `add` in the module with
    the command's name.
    """

    summary: str
    source: str = ""


class Program(NamedTuple):
    """The command line of a program. Its help lists `commands` as daily work, unless they are for `repair` or
    `debugging`. `version_line` has a `{}` for the release.
    """

    name: str
    description: str
    examples: str
    commands: Mapping[str, Command]
    repair: Collection[str]
    debugging: Collection[str]
    version_line: str
    footer: Footer = lambda _examples: ""

    def parse(self, words: Sequence[str] | None) -> argparse.Namespace:
        """Parse `words`, or with None the command line of this process. Exits after help, and after a usage error."""
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(errors="backslashreplace")  # names may have characters that this terminal lacks
        with _quick_imports() if words is None else nullcontext():
            words = sys.argv[1:] if words is None else words
            # The other commands are needed only for the program's help, and to correct a misspelt one.
            typed = {name: self.commands[name] for name in words[:1] if name in self.commands}
            return parse_command_line(self._replace(commands=typed or self.commands).parser(only=typed), words)

    def parser(self, only: Collection[str] | None = None) -> argparse.ArgumentParser:
        """Build the parser. With `only`, the other commands are merely listed, and their modules not imported."""
        top = CommandParser(
            self.name,
            description=self.description,
            examples=self.examples,
            footer=self.footer,
            formatter_class=grouped_help(repair=self.repair, debugging=(*self.debugging, "version")),
        )
        top.add_argument("--version", action=_Version, const=self, help="show program's version number and exit")
        commands = top.add_subparsers(title="commands", dest="command", metavar="COMMAND", required=True)
        for name, command in self.commands.items():
            if only is None or name in only:
                module, _, function = (command.source or f"{name}:add").partition(":")
                getattr(importlib.import_module(f"{self.name}.cli.{module}"), function)(commands, command.summary)
            else:
                commands.add_parser(name, help=command.summary)
        self._add_own_commands(commands)
        return top

    def _add_own_commands(self, commands: Commands) -> None:
        completion = add_command(
            commands,
            "completion",
            "print a script that completes commands in a shell",
            self._print_completion,
            description=_COMPLETION.format(self.name),
            examples=f"  {self.name} completion bash\n",
        )
        completion.add_argument("shell", choices=_SHELLS, help="the shell")
        add_command(commands, "version", "print the version", self.print_version, examples=f"  {self.name} version\n")

    def _print_completion(self, arguments: argparse.Namespace) -> int:
        from raftreg.service.command_line.completion import script_for

        print(script_for(self.parser(), arguments.shell))
        return DONE

    def print_version(self, _arguments: argparse.Namespace) -> int:
        from importlib import metadata  # takes longer to import than the help takes to print

        print(self.version_line.format(metadata.version("raftreg")))
        return DONE


class _Version(argparse.Action):
    """The option `--version` of the `Program` in `const`. Unlike argparse's, it looks the version up only when used."""

    def __init__(self, **options: Any) -> None:
        super().__init__(nargs=0, default=argparse.SUPPRESS, **options)

    def __call__(self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, *_: Any, **__: Any) -> None:
        parser.exit(self.const.print_version(namespace))


@contextmanager
def _quick_imports() -> Iterator[None]:
    """Keep the garbage collector away from what the block imports. It would find nothing, now or at the exit."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def grouped_help(*, repair: Collection[str], debugging: Collection[str]) -> type[HelpFormatter]:
    """Return a help formatter that lists subcommands under three headings: daily work (the default), repair,
    debugging.
    """

    class Grouped(HelpFormatter):
        def _format_action(self, action: argparse.Action) -> str:
            if not isinstance(action, argparse._SubParsersAction):
                return super()._format_action(action)
            groups = ["  set-up and daily work:\n", "  repair:\n", "  debugging:\n"]
            for command in self._iter_indented_subactions(action):
                line = super()._format_action(command)
                if command.dest in repair:
                    groups[1] += line
                elif command.dest in debugging:
                    groups[2] += line
                else:
                    groups[0] += line
            return "\n".join(groups)

    return Grouped


def parse_command_line(top: argparse.ArgumentParser, words: Sequence[str]) -> argparse.Namespace:
    """Parse a command line, with a clear error if an option comes before the command.

    Users of `openstack` are used to that order, and argparse would report the option's value as an unknown command.
    """
    option = words[0].partition("=")[0] if words else ""
    if option.startswith("--") and not any(own.startswith(option) for own in ("--help", "--version")):
        top.error(f"options follow the command: {top.prog} COMMAND {option} ...")
    return top.parse_args(words)
