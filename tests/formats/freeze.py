"""Adds the fixtures of a new release: `python -m tests.formats.freeze COMMIT`, from the root of the repository.

The commit's own code writes them, to tests/formats/COMMIT. They never change afterwards: SHA256SUMS guards them. Beside
the files of `tests.formats.make`, a directory holds

    site.tar.xz    a stopped peer and gateway with configurations, certificates, a token and the image files of IMAGES
    group.tar.xz   a group that the release has made of the gateway of 32406e3; a second gateway has joined and left
    zones.tar.xz   deduplicated backups, their rule and copies, and borrowed data (`tests.formats.zones`)
    servers.tar.xz retained and last copies, an unfinished sweep, descriptions and drills (`tests.formats.servers`)
    killed.tar.xz  three peers that were killed with unapplied entries in data.wal, and a gateway with queued writes
    surface.json   commands, flags, configuration keys, routes, metrics, Python names, chart values, inventory variables
    histories.msgpack.xz   random log entries with their digests (`tests.formats.histories`)

Only the last release keeps its surface.json. zones.tar.xz exists from 18faf43 on; servers.tar.xz and the histories from
3c86735 on. 32406e3 has no groups. It has histories too, of `chaos.fuzz.apply` alone. 0.1.0
and 0.1.0-level-N came with 922449c, and were written between the first two releases.

killed.tar.xz exists from 3cf2a91d on. That release also has unraised.tar.xz, the same at feature level 1, and
old_logs.msgpack.xz: states at the levels 1 to 7, each with unapplied entries, their outcomes and the resulting images.
The history of this file has the code that wrote those two.
"""

import asyncio
import hashlib
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.formats import surface, zones
from tests.formats.site import site, source_of

HERE = Path(__file__).parent
FIRST = HERE / "32406e3"
SUMS = HERE / "SHA256SUMS"
IMAGES = ("kept", "undeleted", "trashed", "pending")

# These two run with the release's own test harness.
_STORES = """
import asyncio, json, pathlib, sys
from tests.formats.make import make
print(json.dumps(asyncio.run(make(*map(pathlib.Path, sys.argv[1:]))), indent=1, sort_keys=True))
"""
_GROUP = """
import asyncio, pathlib, sys
from tests.harness.group import group
async def main():
    async with group(pathlib.Path(sys.argv[1]), "ab") as zone:
        await zone["b"].create_active(b"the data of grouped", name="grouped")
        async with zone["a"].ask("GET", "/metrics", user="root") as answer:
            print(await answer.text())
        await zone.command("a", "peer", "remove", "b")
        zone.running.pop("b")
asyncio.run(main())
"""


def pack(directory, archive, *left_out):
    def without_scratch(entry):
        return None if entry.name.endswith(("lock.mdb", "ballast", "origin.json", *left_out)) else entry

    with tarfile.open(archive, "w:xz") as tar:
        tar.add(directory, ".", filter=without_scratch)


def unpack(archive, directory):
    with tarfile.open(archive) as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", None)  # from Python 3.11.4 on
        tar.extractall(directory)
    return directory


def run(source, *arguments):
    environment = os.environ | {"PYTHONPATH": str(source)}
    return subprocess.check_output([sys.executable, "-P", *arguments], cwd=source, env=environment, text=True)


async def write_site(source, work, kept):
    """Returns the names of the metrics."""
    async with site(work / "site", source) as made:
        _, undeleted, trashed = [await made.upload(name) for name in IMAGES[:-1]]
        await made.drained()
        for image in (undeleted, trashed):
            await made.ask("fra", "DELETE", image["self"])
        await made.drained()
        made.run("zonegw", "data", "undelete", undeleted["id"])
        await made.drained()
        metrics = surface.metrics("".join([await made.ask(name, "GET", "/metrics") for name in made.processes]))
        made.stop("a")
        await made.upload(IMAGES[-1])
        made.stop("fra")
        (made.directory / "token").write_text(made.token)
    pack(made.directory, kept / "site.tar.xz")
    return metrics


def write_group(source, work, kept):
    """Returns the names of the metrics."""
    (work / "group/a").mkdir(parents=True)
    (unpack(FIRST / "site.tar.xz", work / "first") / "fra/data").rename(work / "group/a/data")
    metrics = surface.metrics(run(source, "-c", _GROUP, work / "group"))
    pack(work / "group/a", kept / "group.tar.xz")
    return metrics


def write_zones(source, work, kept):
    """Returns the names of the metrics."""
    metrics = surface.metrics(run(source, zones.__file__, work / "zones"))
    pack(work / "zones", kept / "zones.tar.xz", "zonegw.toml")
    return metrics


def write_servers(source: Path, work: Path, kept: Path) -> None:
    run(source, HERE / "servers.py", work / "servers")
    pack(work / "servers", kept / "servers.tar.xz", "zonegw.toml")


async def write_killed(source, work, archive):
    async with site(work / archive.name, source, "abc") as made, made.client() as client:
        await made.upload("kept")
        await made.drained()
        for number in range(20):
            image = await client.create_image(attributes={"name": f"image {number}", "owner": "demo"})
            await client.update_image(image["number"], set_members={"friend": {"status": "accepted"}})
        _, last_id = await client.allocate_ids(5)
        images = (await client.list_images(limit=100))["images"]
        for peer in made.peers:
            made.processes[peer].kill()
        await made.upload("pending")
    (made.directory / "acknowledged.json").write_text(json.dumps({"images": images, "last_id": last_id}))
    (made.directory / "token").write_text(made.token)
    pack(made.directory, archive)


def write_surface(offered, kept):
    """One line for each name."""
    for part in ("commands", "names"):
        offered[part] = {name: " ".join(words) for name, words in offered[part].items()}
    (kept / "surface.json").write_text(json.dumps(offered, indent=0, sort_keys=True) + "\n")


def sums(kept):
    return [
        f"{hashlib.sha256(one.read_bytes()).hexdigest()}  {kept.name}/{one.name}\n" for one in sorted(kept.iterdir())
    ]


def main(commit):
    if (HERE / commit).exists():
        sys.exit(f"{HERE / commit} exists: the fixtures of a release are never made again")
    with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryDirectory(dir=HERE) as unfinished:
        work, kept = Path(directory), Path(unfinished, commit)
        source = source_of(commit, work / "source") or sys.exit(f"{commit} is no commit of this repository")
        kept.mkdir()
        (kept / "expected.json").write_text(run(source, "-c", _STORES, kept, work))
        metrics = asyncio.run(write_site(source, work, kept))
        metrics |= write_group(source, work, kept) | write_zones(source, work, kept)
        write_servers(source, work, kept)
        asyncio.run(write_killed(source, work, kept / "killed.tar.xz"))
        run(source, HERE / "histories.py", kept / "histories.msgpack.xz")
        write_surface(json.loads(run(source, surface.__file__)) | {"metrics": sorted(metrics)}, kept)
        with SUMS.open("a") as file:
            file.writelines(sums(kept.rename(HERE / commit)))


if __name__ == "__main__":
    main(*sys.argv[1:])
