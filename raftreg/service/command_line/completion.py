"""Generates a shell's completion script from a program's parser."""

import argparse
from pathlib import Path

import shtab

from raftreg.service.command_line.parsers import commands_of


def script_for(parser: argparse.ArgumentParser, shell: str) -> str:
    """Return the script with which `shell` completes the commands, options and file names of `parser`."""
    _mark_file_names(parser)
    script: str = shtab.complete(parser, shell)
    return script


def _mark_file_names(parser: argparse.ArgumentParser) -> None:
    for action in parser._actions:
        if action.type is Path:
            vars(action)["complete"] = shtab.FILE
    for command in commands_of(parser).values():
        _mark_file_names(command)
