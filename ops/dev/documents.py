"""`python -m ops.dev.documents`, a part of `make check`: links lead somewhere, and pages cite no past commits."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path

from chaos.checkout import ROOT

# Seven or more hexadecimal digits with a letter and a digit, but no part of a UUID or path.
_COMMIT = r"(?<![\w/-])(?=\d*[a-f])(?=[a-f]*\d)[0-9a-f]{7,40}(?![\w-])"


def pages(root: Path) -> list[Path]:
    return sorted([*root.glob("*.md"), *(root / "docs").rglob("*.md")])


def _prose(page: Path) -> str:
    return re.sub(r"(?ms)^ *```.*?^ *```$", "", page.read_text(encoding="utf-8"))


def anchors(page: Path) -> set[str]:
    """Return a page's explicit anchors, and those of its headings as on GitHub: a repeated heading gets a number."""
    headings = re.findall(r"(?m)^#+ (.+)", _prose(page))
    names = [re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings]
    names += re.findall(r'<a (?:id|name)="(.+?)"', _prose(page))
    return {*names, *(f"{name}-{number}" for name in names for number in range(1, names.count(name)))}


def broken_links(page: Path) -> Iterator[str]:
    """Yield the links to files or headings that don't exist. Links to other hosts are not followed."""
    for link in re.findall(r"\]\((?!\w+:)([^)\s]+)", _prose(page)):
        file, _, anchor = link.partition("#")
        target = page.parent / file if file else page
        if not target.exists() or (anchor and target.suffix == ".md" and anchor not in anchors(target)):
            yield link


def problems(root: Path) -> Iterator[str]:
    """Yield a message for each broken link, and for each page that names a commit instead of a version.

    The upgrade page may list the releases' commits in a table, and the performance page may name the measured commit.
    """
    for page in pages(root):
        name = page.relative_to(root)
        yield from (f"{name}: the link to {link} leads nowhere" for link in broken_links(page))
        text = re.sub(rf"(?m)^\|.*\| {_COMMIT} \|", "", _prose(page)) if page.name == "upgrade.md" else _prose(page)
        commits = {found[:7] for found in re.findall(_COMMIT, text)}
        if len(commits) > (1 if page.name == "performance.md" else 0):
            yield f"{name}: names commits ({', '.join(sorted(commits))}); state the present, or name a version"


def main() -> int:
    found = list(problems(ROOT))
    print("\n".join(found) or f"{len(pages(ROOT))} pages")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
