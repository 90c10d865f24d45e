"""The check of the documents finds broken links, past commits and earlier releases."""

import re
import shutil

import pytest

from chaos.checkout import ROOT
from ops.dev import documents
from ops.docs import reference
from ops.package import deb

PAGES_ABOUT_EARLIER_RELEASES = {
    "CHANGELOG.md",
    "docs/guide/upgrade.md",
    "docs/guide/upgrade-older.md",
    "docs/python.md",
}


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


def lines_with_earlier_releases(text: str) -> list[str]:
    releases = (ROOT / "docs/guide/upgrade.md").read_text()
    versions = re.findall(r"(?m)^\| (?:\w+ )?(\d+\.\d+\.\d+) \| [0-9a-f]{7} \|", releases)
    alternatives = "|".join(map(re.escape, versions))
    pattern = rf"(?<![\d.])({alternatives})(?!\.?\d)"
    return [line for line in text.splitlines() if re.search(pattern, line)]


def test_only_the_upgrade_guides_and_the_changelog_name_earlier_releases():
    names = {str(page.relative_to(ROOT)) for page in documents.pages(ROOT)} - PAGES_ABOUT_EARLIER_RELEASES
    found = [
        f"{name}: {line}" for name in sorted(names) for line in lines_with_earlier_releases((ROOT / name).read_text())
    ]
    assert found == [], "describe the current release, and move the steps for earlier ones to the upgrade guides"


@pytest.mark.slow
def test_the_generated_reference_names_no_earlier_release():
    assert lines_with_earlier_releases("\n".join(reference.pages().values())) == []


@pytest.mark.parametrize(
    ("line", "is_found"),
    [
        ("Gateways up to 0.5.0.", True),
        ("the first 0.1.0 reports nothing", True),
        ("10.0.1.0/24, restic 0.14.0, 10.5.0 and 0.1.0.7", False),
    ],
)
def test_an_earlier_release_is_told_from_other_numbers(line, is_found):
    assert lines_with_earlier_releases(line) == ([line] if is_found else [])
