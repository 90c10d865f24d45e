"""The wheel has its README, and lets mypy check a user's program."""

import importlib.metadata
import re
import sys
import sysconfig
import zipfile
from subprocess import run

import pytest

from chaos.checkout import ROOT
from ops.dev.guide_pages import blocks_of
from ops.package import description, release

pytestmark = pytest.mark.slow

# mypy must reject the marked lines, and no others.
PROGRAM = """
from typing import Any

from raftreg.client import Client
from raftreg.client.arguments import ImageChanges
from raftreg.client.records import Image

Client(["a:1"], deadline=3)  # wrong
Client.from_config("registry", deadline_s="3")  # wrong


async def main() -> None:
    async with Client.from_config("registry", deadline_s=3) as registry:
        await registry.alocate_ids()  # wrong
        await registry.allocate_ids("5")  # wrong
        (await registry.prefetch_ids()).left  # wrong
        image: Image = await registry.create_image(attributes={"name": "cirros"}, tags=["base"])
        await registry.create_image(locations=image["locations"], properties=image["properties"])
        await registry.create_image(name="cirros")  # wrong
        await registry.create_image(attributes={"nmae": "cirros"})  # wrong
        await registry.get_image(image)
        await registry.get_image({"number": 1, "uuid": image["uuid"]}, consistency="stale")
        await registry.get_image({"id": 1})  # wrong
        await registry.get_image(1, consistency="eventual")  # wrong
        (await registry.get_image(1))["nmae"]  # wrong
        page = await registry.list_images(tag=["base"], limit=5)
        filters: dict[str, Any] = {"properties.os_distro": "debian"}
        await registry.list_images(marker=page["next"], **filters)
        await registry.list_images(limt=5)  # wrong
        await registry.update_image(1, {"min_ram": 1, "tags": ["a"], "properties.os_distro": "debian"}, force=True)
        changes: ImageChanges = {"nmae": "cirros"}  # wrong
        await registry.update_image(1, changes)
        await registry.update_image(1, name="cirros")  # wrong
        await registry.deletion_statuses(page["images"])
        await registry.batch([{"op": "allocate_ids", "cuont": 1}])  # wrong
        for result in await registry.batch([{"op": "create_image"}, {"op": "delete_image", "image": {"number": 1}}]):
            if "error" in result:
                print(result["error"]["code"])
            elif "number" in result["ok"]:
                print(result["ok"]["number"] + 1)
        (await registry.status())["ids"]["remaining"]["int32"] + 1
        (await registry.status())["db"]["size"]  # wrong
        (await registry.voters())["a"]["vote"]  # wrong
        (await registry.transfer_leadership())["took"]  # wrong
        (await registry.zones())["fra"]["alive"]  # wrong
        await registry.set_quota("demo", images=3)  # wrong
        await registry.set_metadef("copy", (await registry.metadef("original"))["definition"])
        await registry.set_metadef("copy", {"protected": "yes"})  # wrong
        async for waiting in registry.missing_copies("backups"):
            waiting["id"]  # wrong
        async for message in registry.changes("1.0"):
            if message["type"] == "change" and message["kind"] == "image":
                message["uuid"].upper()
                message["zone"]  # wrong
"""
BLOCKING_PROGRAM = re.sub("async |await ", "", PROGRAM).replace("Client", "SyncClient")


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    """The site-packages of a new environment with the wheel, which is built from the source distribution."""
    directory = tmp_path_factory.mktemp("wheel")
    release.run(sys.executable, "-m", "hatchling", "build", "--target=sdist", f"--directory={directory}")
    release.run("tar", "-xf", *directory.glob("*.tar.gz"), "--strip-components=1", cwd=directory)
    release.run(sys.executable, "-m", "venv", "--without-pip", directory / "venv")
    (packages,) = directory.glob("venv/lib/python*/site-packages")
    with zipfile.ZipFile(release.build_wheel(directory, directory / "dist")) as wheel:
        wheel.extractall(packages)
    # This adds the dependencies but not the checkout: Python reads no further .pth files in the added directory.
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return packages


def test_the_wheel_has_the_readme_and_the_markers_of_typed_packages(installed):
    (wheel,) = importlib.metadata.distributions(path=[str(installed)])
    assert wheel.metadata["Description-Content-Type"] == "text/markdown"
    text = wheel.read_text("METADATA")
    assert re.findall(r"(?m)^## .+", text) == re.findall(r"(?m)^## .+", (ROOT / "README.md").read_text())
    assert re.findall(r"]\((?!#|https:)[^)]*", text) == [], "a package index has no files for relative links"
    assert {"raftreg/py.typed", "zonegw/py.typed"} <= set(map(str, wheel.files))


def test_the_description_links_to_the_published_source_or_names_the_files():
    text = "[a\nguide](docs/a.md#b) ![plot](p.svg) [here](#limits) [far](https://example.org/x)"
    kept = "[here](#limits) [far](https://example.org/x)"
    assert description.resolve_links(text, "") == f"a\nguide (`docs/a.md`) plot (`p.svg`) {kept}"
    assert description.resolve_links(text, "https://example.org/r/") == (
        f"[a\nguide](https://example.org/r/docs/a.md#b) ![plot](https://example.org/r/p.svg) {kept}"
    )


@pytest.mark.release
def test_mypy_finds_the_mistakes_with_either_client_and_accepts_the_manual_s_programs(installed, tmp_path):
    programs = [PROGRAM, BLOCKING_PROGRAM]
    expected = {
        (f"program{index}.py", str(number))
        for index, program in enumerate(programs)
        for number, line in enumerate(program.splitlines(), 1)
        if line.endswith("# wrong")
    }
    for page in ("ids.md", "../python.md"):
        examples = [block.text for block in blocks_of(page) if block.language == "python"]
        assert examples
        programs += examples
    for index, program in enumerate(programs):
        (tmp_path / f"program{index}.py").write_text(program)

    python = installed.parents[2] / "bin" / "python"
    command = [sys.executable, "-I", "-m", "mypy", "--strict", "--config-file=", f"--python-executable={python}", "."]
    checked = run(command, cwd=tmp_path, env={}, capture_output=True, text=True, check=False)

    found = set(re.findall(r"(?m)^(\S+):(\d+): error:", checked.stdout))
    assert found == expected, checked.stdout + checked.stderr
