"""`make docs`: builds the site. A broken link or anchor fails the build."""

import argparse
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import yaml
from markdown_it import MarkdownIt

from chaos.checkout import ROOT
from ops.dev import documents, setup
from ops.docs import reference

HERE = Path(__file__).parent
DOCS = ROOT / "docs"
GENERATED = "<!-- `make docs` replaces the rest of this page with the generated reference. -->"
BUILD_TIMEOUT_S = 600  # a build takes seconds
# The table of contents would repeat every hit.
_NOT_SEARCHED = "---\nsearch: {exclude: true}\n---\n"


def place(file: Path) -> str:
    """The path in the site of a file of the repository."""
    if file.is_relative_to(DOCS):
        return file.relative_to(DOCS).as_posix()
    if file.parent == ROOT and file.suffix == ".md":
        return file.name.lower().replace("readme", "overview")
    # With this suffix, a browser shows the file instead of saving it.
    return f"files/{file.relative_to(ROOT).as_posix()}.txt"


def navigation() -> dict[str, dict[str, str]]:
    """The parts of the start page, each with its pages by title: the links that begin an item of a list."""
    parts = {}
    for section in (DOCS / "index.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        links = re.findall(r"(?m)^- \[(.+?)\]\((.+?)\)", section)
        parts[section.partition("\n")[0]] = {title: place((DOCS / link).resolve()) for title, link in links}
    return parts


def _relinked(page: Path, pages: Path) -> str:
    """The page with the site's links. Pictures and other files that it links to are copied into `pages`."""

    def relink(link: re.Match[str]) -> str:
        if link[1] is None or not (target := (page.parent / link[1]).resolve()).is_file():
            return link[0]
        copy = pages / place(target)
        if copy.suffix != ".md":
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(target, copy)
        return "](" + os.path.relpath(copy, (pages / place(page)).parent)

    return re.sub(r"(?ms)^ *```.*?^ *```$|\]\((?!\w+:)([^)#\s]+)", relink, page.read_text(encoding="utf-8"))


def _with_wide_lists(text: str) -> str:
    """Unlike GitHub, the generator needs four spaces within an item, and empty lines around lists and long items."""
    lines, gaps = text.split("\n"), set[int]()
    for token in MarkdownIt().parse(text):
        first, end = token.map or (0, 0)
        if token.type == "list_item_open":
            indent = " " * (3 - len(token.info + token.markup))
            lines[first + 1 : end] = [line and indent + line for line in lines[first + 1 : end]]
            gaps |= {end} if "" in lines[first:end] else set()
        elif token.type.endswith("_list_open") and token.level == 0:
            gaps.add(first)
        elif token.type == "inline":  # a wrapped line that begins with "409." is no item
            lines[first + 1 : end] = [re.sub(r"^( *\d+)\. ", r"\1\\. ", line) for line in lines[first + 1 : end]]
    return "\n".join("\n" * (number in gaps) + line for number, line in enumerate(lines))


def collect(directory: Path) -> None:
    """Write the generator's pages and configuration."""
    pages, generated = directory / "pages", reference.pages()
    shutil.rmtree(pages, ignore_errors=True)
    shutil.copytree(HERE / "assets", pages / "assets")
    for page in documents.pages(ROOT):
        name = place(page)
        (pages / name).parent.mkdir(exist_ok=True)
        text = _NOT_SEARCHED * (name == "index.md") + _with_wide_lists(_relinked(page, pages)).partition(GENERATED)[0]
        (pages / name).write_text(text + generated.get(name, ""), encoding="utf-8")
    parts = [{part: [dict([link]) for link in links.items()]} for part, links in navigation().items()]
    nav = yaml.safe_dump({"nav": [{"Contents": "index.md"}, *parts]})
    (directory / "mkdocs.yml").write_text((HERE / "site.yml").read_text(encoding="utf-8") + nav, encoding="utf-8")


def build(directory: Path) -> bool:
    """Build `directory`/site from what `collect` wrote. Returns whether there was no warning."""
    command = [str(setup.DOCS.command("zensical")), "build", "--strict", "--clean"]
    if subprocess.run(command, cwd=directory, timeout=BUILD_TIMEOUT_S, check=False).returncode:
        return False
    _replace_search(directory / "site")
    return True


def _replace_search(site: Path) -> None:
    """Put our ranking behind the generator's search dialog. The generator has no setting for that."""
    (worker,) = site.glob("assets/javascripts/workers/search.*.js")
    shutil.copy(HERE / "search_worker.js", worker)


def main() -> int:
    argparse.ArgumentParser("make docs", description=__doc__).parse_args()
    directory = setup.DOCS.path.parent
    if problems := list(documents.problems(ROOT)):
        print("\n".join(problems), file=sys.stderr)
        return 1
    collect(directory)
    if not build(directory):
        return 1
    print(f"Open {(directory / 'site' / 'index.html').as_uri()}, or copy its directory to any web server.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
