"""What a deleted image leaves in the state and in the archive: `python -m ops.bench.archive [--images N]`.

Server backups are created, uploaded and deleted through `apply`, in one process. State bytes are LMDB's used pages.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random
from uuid import UUID

import lmdb

from chaos.simulation.state import Document, Life
from raftreg.archive.directory import Directory
from raftreg.archive.file import Writer, digest_of
from raftreg.state import queries
from raftreg.state.encoding.tables import NUMBER_MAX, View
from raftreg.state.history import archived, archiving

_ROUND_IMAGES = 10_000
_PROJECTS = 5000
_LOOKUPS = 200


def _backup_commands(chance: Random, number: int) -> Iterator[Document]:
    """Yield the commands that create, upload and delete one image.

    IDs and hashes are random, so they don't compress.
    """

    def uuid() -> str:
        return str(UUID(bytes=chance.randbytes(16), version=4))

    tenant = Random(chance.randrange(_PROJECTS))
    user = tenant.randbytes(16).hex()
    project = tenant.randbytes(16).hex()
    size = chance.randrange(1 << 33)
    md5 = chance.randbytes(16).hex()
    sha512 = chance.randbytes(64).hex()
    image = {"number": number}
    location = {"zone": "fra", "store": "default", "key": uuid(), "size": size, "md5": md5, "sha512": sha512}
    attributes = {"name": f"backup of server {chance.randrange(10**6)}", "owner": project, "disk_format": "qcow2"}
    data = {"status": "active", "size": size, "checksum": md5, "os_hash_algo": "sha512", "os_hash_value": sha512}
    commands: list[Document] = [
        {"op": "create_image", "uuid": uuid(), "home_zone": "fra", "attributes": attributes},
        {"op": "update_image", "image": image, "set": data, "add_locations": [{**location, "status": "active"}]},
        {"op": "delete_image", "image": image},
        {"op": "confirm_deletions", "zone": "fra", "numbers": [number]},
    ]
    for command in commands:
        yield {**command, "actor": {"user": user, "project": project, "zone": "fra", "request_id": f"req-{uuid()}"}}


def archive_all(life: Life, directory: Directory) -> None:
    """Move all settled tombstones of a state without a peer into one file."""
    writer = Writer()
    steps = []
    after: int | None = 0
    while after is not None:
        due, after = archiving.find_due(life.view, after, life.now_us)
        writer.add(due)
        steps.append(
            {"numbers": [tombstone.number for tombstone in due], "checksums": [tombstone.checksum for tombstone in due]}
        )
    data = writer.finish()
    serial = life.ok({"op": "add_archive_file", "digest": digest_of(data), "size": len(data)})["serial"]
    directory.write(archived.files(life.view)[-1].name, data)
    for step in steps:
        life.ok({"op": "archive_images", "serial": serial, **step})


def _used_bytes(view: View) -> int:
    stat = view.txn.stat(view.db)
    return int(stat["psize"] * (stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]))


def _measure_round(life: Life, directory: Directory, numbers: range) -> dict[str, float]:
    """Create, delete and archive the images with these numbers, and return their costs per image."""
    chance = Random(numbers[0])
    view = life.view
    before = _used_bytes(life.view)
    for number in numbers:
        for command in _backup_commands(chance, number):
            life.now_us += chance.randrange(50_000)
            life.ok(command)
    began = time.process_time()
    while life.ok({"op": "compact_changes", "floor": NUMBER_MAX})["more"]:
        pass
    compacted = time.process_time()
    waiting = _used_bytes(view) - before
    archive_all(life, directory)
    moved = time.process_time()
    file = archived.files(view)[-1]
    assert not queries.counts(view)["tombstones"]
    for number in chance.choices(numbers, k=_LOOKUPS):
        assert directory.record(file.name, number)
    return {
        "images": numbers[-1], "state_bytes_before": waiting / len(numbers),
        "state_bytes": _used_bytes(view) / numbers[-1], "archive_bytes": file.size / len(numbers),
        "compaction_us": (compacted - began) * 1e6 / len(numbers),
        "archiving_us": (moved - compacted) * 1e6 / len(numbers),
        "lookup_us": (time.process_time() - moved) * 1e6 / _LOOKUPS,
    }  # fmt: skip


def measure(images: int) -> Iterator[dict[str, float]]:
    """Yield the bytes and CPU times per image, after every 10,000 images."""
    with tempfile.TemporaryDirectory() as base, lmdb.open(f"{base}/store", map_size=1 << 36, max_dbs=1) as env:
        db = env.open_db(b"state")
        for first in range(1, images + 1, _ROUND_IMAGES):
            with env.begin(write=True) as txn:
                life = Life(View(txn, db, env=env), validate=False)
                life.now_us = max(life.now_us, queries.counts(life.view)["time_us"])
                life.ok({"op": "register_zone", "zone": "fra"})
                yield _measure_round(life, Directory(Path(base)), range(first, min(first + _ROUND_IMAGES, images + 1)))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--images", type=int, default=50_000, metavar="N")
    for figures in measure(parser.parse_args().images):
        print(json.dumps({name: round(value, 1) for name, value in figures.items()}), flush=True)
