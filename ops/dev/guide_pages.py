"""The blocks and commands in the pages of docs/guide, for the tests and runs that follow them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from chaos.checkout import ROOT

PAGES = ROOT / "docs" / "guide"
ADDRESS = r"10\.0\.\d+\.\d+"


@dataclass(frozen=True)
class Block:
    """A fenced block of a page, and the headings that it stands below."""

    headings: tuple[str, ...]
    language: str
    text: str

    @property
    def machines(self) -> list[str]:
        """The addresses in a first line such as `# on 10.0.0.1 and 10.0.0.2`."""
        return re.findall(ADDRESS, self.text.partition("\n")[0]) if self.text.startswith("# on ") else []


def blocks_of(page: str) -> list[Block]:
    """Return all fenced blocks of a page, which is named relative to docs/guide."""
    found: list[Block] = []
    above: dict[int, str] = {}
    pattern = r"^(?P<level>#+) (?P<title>[^\n]+)|^(?P<indent> *)```(?P<language>\w*)\n(?P<text>.*?)^ *```$"
    for match in re.finditer(pattern, (PAGES / page).read_text(), re.MULTILINE | re.DOTALL):
        if match["level"]:
            level = len(match["level"])
            above = {higher: title for higher, title in above.items() if higher < level} | {level: match["title"]}
        else:
            text = re.sub(f"(?m)^{match['indent']}", "", match["text"])
            found.append(Block(tuple(above.values()), match["language"], text))
    return found


def chart_example(name: str, pages: Path = PAGES) -> str:
    """Return the file of Helm values that begins with `# NAME` in kubernetes.md."""
    blocks = blocks_of(str(pages / "kubernetes.md"))
    (text,) = (block.text for block in blocks if block.text.startswith(f"# {name}\n"))
    return text


def commands_of(text: str) -> Iterator[str]:
    """Yield the shell commands of a block.

    A command continues after a backslash, `|` or `&&`, and to the end of its here-document or loop.
    """
    lines = iter(text.splitlines())
    for line in lines:
        if not line.strip() or line.startswith("#"):
            continue
        taken = [line]
        while taken[-1].endswith(("\\", "|", "&&")):
            taken.append(next(lines))
        document = re.search(r"<< ?'?(\w+)", "\n".join(taken))
        last = document[1] if document else "done" if taken[-1].endswith("; do") else taken[-1]
        while taken[-1] != last:
            taken.append(next(lines))
        yield "\n".join(taken)
