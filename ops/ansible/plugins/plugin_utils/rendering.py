"""Turns the mappings of an inventory into options of commands, and into TOML."""

from __future__ import annotations

import functools
import json
import re
import subprocess
from collections.abc import Iterator
from typing import Any

from .errors import Refused

Table = dict[str, Any]
# The options that take no value.
_SWITCHES = ("--exact", "--no-detached-volumes", "--no-volumes", "--omit-free-text", "--unattached-volumes")
_HEADER = "# Written by raftreg.cloud.deploy. Change the inventory, not this file.\n"


def as_options(table: Any, where: str, command: str) -> list[str]:
    """Convert a mapping such as {to: [ams, fra], exact: true} to the options of `command`.

    Raises Refused, with the variable's name `where`, if the command would not accept them.
    """
    if not isinstance(table, dict):
        raise Refused(f"{where} must be a mapping, such as {{name: value}}, with the options of the command.")
    options = []
    for key, given in table.items():
        values = given if isinstance(given, list) else [given]
        if isinstance(given, dict):
            values = [f"{name}={value}" if type(value) in (str, int) else None for name, value in given.items()]
        flag = f"--{key.replace('_', '-')}"
        if flag in _SWITCHES:
            if given not in (True, False):
                raise Refused(f"{where}.{key} must be true or false, without quotes.")
            if given:
                options.append(flag)
        elif values and all(type(value) in (str, int) for value in values):
            options += [f"{flag}={value}" for value in values]
        else:
            raise Refused(f"{where}.{key} needs strings or whole numbers. Put values such as no or 1.10 in quotes.")
    if mistake := _find_option_error(command, *options):
        raise Refused(f"{where}: {mistake}.")
    return options


@functools.cache
def _find_option_error(command: str, *options: str) -> str:
    """Return why `command` rejects the options, or an empty string.

    With --help, a command checks the values first, and then prints the names of its options.
    """
    done = subprocess.run([*command.split(), *options, "--help"], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        return done.stderr.strip().rpartition("\n")[2]
    unknown = {option.partition("=")[0] for option in options} - set(re.findall(r"--[\w-]+", done.stdout))
    return f"`{command}` has no option {min(unknown)}" if unknown else ""


def leaves(table: Table, above: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield each value of nested tables with its path of keys."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from leaves(value, (*above, key))
        else:
            yield (*above, key), value


def as_toml(document: Table) -> str:
    return _HEADER + "".join(
        f"{'.'.join(map(_key, key))} = {_value(value)}\n" for key, value in sorted(leaves(document))
    )


def _key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _value(name)


def _value(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_key(key)} = {_value(item)}" for key, item in value.items() if item is not None) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_value, value))}]"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", r"\u007f")
