"""The check of the documents finds broken links and past commits."""

import re
import shutil

import pytest

from chaos.checkout import ROOT
from ops.dev import documents
from ops.package import deb


@pytest.mark.parametrize(
    ("page", "text", "wrong"),
    [
        ("a.md", "# `[a.b]`\n# X\n# X\n[1](#ab) [2](#x-1) [3](../CHANGELOG.md#010)", None),
        ("a.md", '<a id="former"></a>\n[1](#former)', None),
        ("a.md", "[other host](https://docs.example/none.md)", None),
        ("a.md", "[two\nlines](none.md)", "none.md"),
        ("a.md", "![picture](none.png)", "none.png"),
        ("a.md", "[1](../CHANGELOG.md#none)", "#none"),
        ("a.md", "```sh\n# comment\n```\n[1](#comment)", "#comment"),
        ("a.md", "0.1.0, 34359738368, defaced, ce591a01-9dc1-4839-8074-e39950ec82b5", None),
        ("a.md", "measured on `12ab345`.", "12ab345"),
        ("a.md", "| 0.1.0 | 12ab345 |", "12ab345"),
        ("upgrade.md", "| 0.1.0 | 12ab345 |", None),
        ("upgrade.md", "| 0.1.0 | 12ab345 |\nFrom 12ab345", "12ab345"),
        ("performance.md", "12ab345, 12ab3456", None),
        ("performance.md", "12ab345, 99ab345", "99ab345"),
    ],
)
def test_only_what_is_wrong_is_named(tmp_path, page, text, wrong):
    (tmp_path / "CHANGELOG.md").write_text("## 0.1.0\n")
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs" / page).write_text(text)
    assert [wrong in problem for problem in documents.problems(tmp_path)] == ([True] if wrong else [])


@pytest.mark.slow
def test_the_links_of_the_installed_manual_work_and_the_runbooks_are_where_alerts_look(tmp_path):
    shutil.copytree(ROOT / "ops" / "deploy", tmp_path / "raftreg")
    installed = tmp_path / "doc" / "raftreg"
    deb.add_documents(installed)
    assert (installed / "guide" / "runbooks.md").exists()
    broken = {link for page in installed.rglob("*.md") for link in documents.broken_links(page)}
    assert broken == {"LICENSE", "raftreg/api/openapi.json", "zonegw/api/openapi.json"}, "only the README's sources"


@pytest.mark.parametrize("page", ["docs/architecture.md", "CONTRIBUTING.md", "docs/design/transfers.md"])
def test_the_files_that_the_map_names_exist(page):
    paths = re.findall(r"`((?:raftreg|zonegw|chaos|ops|tests|docs)/[\w./]*)`", (ROOT / page).read_text())
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_the_figures_of_the_readme_are_those_of_the_performance_page():
    figures = set(re.findall(r"([\d,.]+)(?:/s| puts/s| s| MiB) \|", (ROOT / "README.md").read_text()))
    assert len(figures) > 10
    assert figures - set((ROOT / "docs/performance.md").read_text().split()) == set()


def test_the_map_has_every_package():
    table = set(re.findall(r"(?m)^\| `([\w/]+)/` \|", (ROOT / "docs/architecture.md").read_text()))
    found = [*ROOT.glob("raftreg/*/__init__.py"), *ROOT.glob("zonegw/*/__init__.py")]
    assert {str(file.parent.relative_to(ROOT)) for file in found} - table == set()
