"""The site of `make docs`: its strict build, its links, and its search in a real browser."""

import re
import subprocess
from collections import Counter
from urllib.parse import urlsplit

import pytest
from markdown_it import MarkdownIt

from chaos.checkout import ROOT
from ops.dev import browser, documents, setup, targets
from ops.docs import site
from ops.package import deb
from zonegw.config.limits import Limits

pytestmark = pytest.mark.slow

RELEASES = sorted(file.parent.name for file in ROOT.glob("tests/formats/*/surface.json"))
# What an operator looks for in a hurry, also without the site.
PROCEDURES = {
    "lost quorum": "guide/registry",
    "slow link": "guide/zones",
    "DNS": "guide/runbooks",
    "Horizon upload": "guide/horizon",
    "roll back a server": "guide/one-server",
    "supported OpenStack releases": "guide/install",
}
SEARCHES = {
    **PROCEDURES,
    "uploads fail": "guide/runbooks",
    "disk full": "guide/runbooks",
    "keystone down": "guide/runbooks",
    "monotonic": "guide/ids",
    "ID block": "guide/ids",
    "partition": "guide/zones",
    "failover": "guide/registry",
    "RPO": "guide/server-backups",
    "retention": "guide/nightly-backups",
    "base image": "guide/base-images",
    "demo": "guide/demo",
    "quickstart": "guide/demo",
    "high availability": "guide/groups",
    # No section has all of these words in this form.
    "import existing Glance images": "guide/takeover",
    "replace registry node": "guide/registry",
    "nightly backup schedule retention": "guide/nightly-backups",
    "image stuck in saving": "guide/runbooks",
    "zone disconnected WAN down": "guide/zones",
    "upgrade order rollback": "guide/upgrade",
    "how do I give a project a quota": "guide/users",
    "renewing certificate": "guide/certificates",
    "restore one server to last night": "guide/one-server",
    "WAN link down what works what fails": "guide/zones",
    "storage sizing nightly backups": "guide/capacity",
    # Everyday words for the manual's terms, and the words in an alert's name.
    "decommission site": "guide/zones",
    "reboot a gateway": "guide/groups",
    "leader changes": "guide/runbooks",
    # An unfinished word, and names from messages.
    "dedup": "guide/deduplication",
    "GatewayStorageLow": "guide/runbooks",
    "too_many_keys": "guide/capacity",
}


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    directory = tmp_path_factory.mktemp("manual")
    site.collect(directory)
    assert site.build(directory)
    return directory / "site"


def test_the_start_page_lists_every_page_once():
    listed = [page for part in site.navigation().values() for page in part.values()]
    assert sorted([*listed, "index.md"]) == sorted(map(site.place, documents.pages(ROOT))), "edit docs/index.md"


@pytest.mark.parametrize(("words", "page"), PROCEDURES.items())
def test_a_plain_text_search_finds_the_heading_of_the_procedure(words, page):
    assert re.search(rf"(?im)^##+ .*{words}", (site.DOCS / f"{page}.md").read_text())


def test_a_plain_text_search_finds_the_true_default_of_each_limit_on_concurrency():
    rows = dict(re.findall(r"`(\w+_max)` \| ([\d,]+) \|", (site.DOCS / "design/load.md").read_text()))
    assert "uploads_max" in rows
    assert rows == {name: f"{getattr(Limits(), name):,}" for name in rows}


@pytest.mark.parametrize("service", ["Keystone", "Nova", "Cinder", "Neutron", "Barbican", "Horizon", "Glance", "Swift"])
def test_the_release_that_the_manual_calls_tested_is_the_locked_one(service):
    tested = re.search(rf"(?m)^\| {service}\b[^|]*\| ([\d.]+)", (site.DOCS / "guide/install.md").read_text())[1]
    locks = "".join(file.read_text() for file in ROOT.glob("ops/locks/*.txt"))
    assert set(re.findall(rf"(?im)^{service}==(\d+\.\d+)", locks)) == {tested}


def test_only_the_manual_and_the_slow_tests_install_the_generator():
    assert {name for name, target in targets.TARGETS.items() if setup.DOCS in target.environments} == {
        "docs",
        "test-all",
    }
    assert "zensical" not in setup.locked("dev.txt")


@pytest.mark.needs("docs")
@pytest.mark.parametrize(("link", "passes"), [("index.md#title", True), ("index.md#none", False), ("none.md", False)])
def test_a_broken_link_fails_the_build(tmp_path, link, passes):
    (tmp_path / "mkdocs.yml").write_text((site.HERE / "site.yml").read_text())
    (tmp_path / "pages").mkdir()
    (tmp_path / "pages/index.md").write_text(f"# Title\n[link]({link})\n")
    assert site.build(tmp_path) == passes


@pytest.mark.needs("docs")
def test_all_that_a_page_loads_or_links_to_is_in_the_site(built):
    """Only a link that the reader follows may lead to another host."""
    texts = {page: page.read_text() for page in built.rglob("*.html") if page.name != "404.html"}
    wrong = []
    for page, text in texts.items():
        for tag, link in set(re.findall(r'<(\w+)\b[^<>]*\s(?:href|src)="([^"]*)"', text)):
            url = urlsplit(link)
            if tag == "a" and url.scheme:
                continue
            target = (page.parent / url.path).resolve() if url.path else page
            if url.netloc or not target.is_file() or (url.fragment and f'id="{url.fragment}"' not in texts[target]):
                wrong.append((page.name, link))
    assert wrong == []
    assert not [file for file in built.rglob("*.css") if re.search(r"url\(\W?(https?:)?//|@import", file.read_text())]


@pytest.mark.needs("docs")
def test_the_site_has_the_same_lists_tables_and_blocks_as_the_repository(built):
    github = MarkdownIt().enable("table")
    differences = {}
    for page in documents.pages(ROOT):
        if site.GENERATED not in (text := page.read_text()):
            html = (built / site.place(page).replace("README", "index")).with_suffix(".html").read_text()
            versions = github.render(text), re.search(r"(?s)<article.*</article>", html)[0]
            there, here = (Counter(re.findall(r"<(ul|ol|li|td|pre|h\d|em|strong)\b", html)) for html in versions)
            if there != here:
                differences[site.place(page)] = there - here, here - there
    assert differences == {}


@pytest.mark.release
@pytest.mark.needs("docs", "git")
def test_the_links_in_alerts_and_messages_of_two_releases_work_in_the_package_and_the_site(built, tmp_path):
    installed = tmp_path / "raftreg"
    deb.add_documents(installed)
    shipped = ["raftreg", "zonegw", "ops/deploy", "ops/helm", "ops/ansible", ":!*.md"]
    links = set()
    for commits in (RELEASES, []):
        command = ["git", "grep", "-ohE", r"[a-z/-]+\.md\b(#[a-z0-9_-]+)?", *commits, "--", *shipped]
        links |= set(subprocess.check_output(command, cwd=ROOT, text=True).split())
    assert "///usr/share/doc/raftreg/guide/runbooks.md#zoneaway" in links
    broken = []
    for link in links:
        name, _, anchor = re.sub(r".*(doc/raftreg|docs)/", "", link).partition("#")
        name = name if (installed / name).exists() else f"guide/{name}"
        html = (built / name).with_suffix(".html").read_text()
        if anchor and not (anchor in documents.anchors(installed / name) and f'id="{anchor}"' in html):
            broken.append(link)
    assert broken == []


@pytest.mark.release
@pytest.mark.needs("docs", "chromium")
@pytest.mark.probes_ipv6
@pytest.mark.parametrize("scheme", ["file", "http"])
async def test_searches_find_the_right_page_among_the_first_three_without_another_host(built, scheme):
    base = f"{built.as_uri()}/" if scheme == "file" else "http://manual.test/raftreg/"
    problems, missed = [], {}

    async def respond(route):
        if route.request.url.startswith(base):
            await route.fulfill(path=built / urlsplit(route.request.url.removeprefix(base)).path)
        else:
            problems.append(route.request.url)
            await route.abort()

    async with browser.chromium() as chromium:
        page = await chromium.new_page()
        await page.context.route(re.compile("^http"), respond)
        page.on("pageerror", lambda error: problems.append(error))
        for words, right in SEARCHES.items():
            # Without a reload, the previous results would briefly have the new words in their links.
            await page.goto(f"{base}index.html")
            await page.locator(".md-search__button").click()
            await page.get_by_role("combobox").fill(words)
            hits = page.locator(f'a[href*="h={words.replace(" ", "+")}" i]')
            await hits.first.wait_for()
            first = await hits.evaluate_all("links => links.slice(0, 3).map(link => link.href)")
            if not any(link.startswith(f"{base}{right}.html") for link in first):
                missed[words] = [link.removeprefix(base) for link in first]
        assert await hits.first.locator("mark").count()
        for _ in range(await hits.count()):
            await page.keyboard.press("ArrowDown")
        await hits.nth(10).wait_for()  # the second page of results
        await hits.first.click()
        await page.wait_for_url(first[0])
    assert (problems, missed) == ([], {})
