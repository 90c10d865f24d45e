"""Man pages and shell completion, generated from the parsers of `raftreg` and `zonegw`."""

from __future__ import annotations

import argparse
import importlib.metadata
import re
from collections.abc import Iterator

from argparse_manpage.manpage import Manpage

from raftreg.cli import main as raftreg
from raftreg.service.command_line.completion import script_for
from raftreg.service.command_line.parsers import commands_of as commands_of
from zonegw.cli import main as zonegw

PARSERS = {"raftreg": raftreg.parser, "zonegw": zonegw.parser}
_COMPLETION_FILES = {"bash": "bash-completion/completions/{}", "zsh": "zsh/vendor-completions/_{}"}


def files(date: str) -> Iterator[tuple[str, str]]:
    """Yield the path below /usr/share and the text of each file. Each program and each of its commands has a page."""
    for program, parser in PARSERS.items():
        commands = commands_of(parser())
        pages = [f"{program}-{name}" for name in commands]
        yield f"man/man1/{program}.1", _page(program, parser(), date, [*pages, *PARSERS.keys() - {program}])
        for name, command in zip(pages, commands.values(), strict=True):
            yield f"man/man1/{name}.1", _page(name, command, date, [program])
        for shell, path in _COMPLETION_FILES.items():
            yield path.format(program), script_for(parser(), shell)


def _page(name: str, parser: argparse.ArgumentParser, date: str, related: list[str]) -> str:
    # The library would fill the lines of the examples like a paragraph.
    examples = (parser.epilog or "").removeprefix("examples:\n")
    parser.epilog = None
    page = Manpage(parser, format="single-commands-section")
    page.prog = name
    page.date = date
    page.manual = "User Commands"
    page.source = f"raftreg {importlib.metadata.version('raftreg')}"
    page.description = " ".join((parser.description or parser.prog).split()).partition(". ")[0].rstrip(".")
    if examples:
        page.add_section("examples", "=", f".nf\n{page.mf.format_text(examples)}\n.fi")
    page.add_section("see also", "=", "\n".join(f".BR {other} (1)" for other in related))
    # Not justified and without hyphens: options and addresses are long words that readers copy.
    text = str(page).replace("\n", "\n.ad l\n.nh\n", 1)
    # A list of choices may be longer than a line.
    return re.sub(r"\{\S+\}", lambda choices: choices[0].replace(",", ",\\:"), text)
