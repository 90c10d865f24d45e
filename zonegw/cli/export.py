"""`zonegw queue export`: saves the writes and image data that exist only in this zone to a directory."""

import argparse
import hashlib
import json
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from zonegw.cli.connection import Commands, add_verb, call_gateway, download, show
from zonegw.stores.file_writer import fsync_directory

_DESCRIPTION = """\
Save what only this gateway has: images with pending or parked writes, and images without a copy in another zone.

Each image gets UUID.json with its metadata and writes, and UUID.data if this zone has its data. Nothing changes in the
gateway, which must be running. If the command is interrupted, run it again. The exit status is 1 if data could not be
saved. The operator's guide shows how to upload the images in another zone.
"""


def add(verbs: Commands) -> None:
    text = "save pending and parked writes, and data that only this zone has"
    export = add_verb(verbs, "export", text, _export, description=_DESCRIPTION)
    export.add_argument("directory", metavar="DIR", type=Path, help="the output directory; it is created if needed")
    export.add_argument("--all", action="store_true", help="also export images with data both here and in another zone")


def _export(arguments: argparse.Namespace) -> int:
    directory: Path = arguments.directory
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    counts = dict.fromkeys(("images", "pending", "parked", "data_files"), 0)
    failed: dict[str, str] = {}
    for document in documents(arguments, everything=arguments.all):
        uuid = document["uuid"]
        data = None
        try:
            data = _save_data(arguments, document["copies"], directory / f"{uuid}.data")
        except RuntimeError as error:
            failed[uuid] = str(error)
        _write(directory / f"{uuid}.json", [json.dumps(document | {"data": data}, indent=2).encode(), b"\n"])
        counts["images"] += 1
        if data is not None:
            counts["data_files"] += 1
        for kind in ("pending", "parked"):
            counts[kind] += len(document[kind])
    fsync_directory(directory)  # the gateway's disks may be wiped next
    summary = (
        f"{directory} has {counts['images']} images, with {counts['pending']} pending and {counts['parked']} parked "
        f"writes, and the data of {counts['data_files']}"
    )
    problems = (f"the data of image {uuid} were not saved: {error}" for uuid, error in failed.items())
    show(arguments, counts | {"failed": failed}, summary, *problems)
    return 1 if failed else 0


def documents(arguments: argparse.Namespace, *, everything: bool) -> Iterator[dict[str, Any]]:
    """Yield the export record of each image that has pending or parked writes, or whose data are only in this zone.

    With `everything`, all other images with data in this zone are included too.
    """
    first = f"/salvage?all={str(everything).lower()}"
    path: str | None = first
    while path is not None:
        page = call_gateway(arguments, "GET", path)
        yield from page["images"]
        path = f"{first}&after={page['next']}" if page["next"] else None


def _save_data(arguments: argparse.Namespace, copies: list[dict[str, Any]], file: Path) -> str | None:
    """Save the first intact copy of an image's data as `file`, and return the file's name.

    Returns None if there are no copies. Raises RuntimeError if none can be saved.
    """
    problem: RuntimeError | None = None
    for copy in copies:
        try:
            if not _is_saved(file, copy["sha512"]):
                _write(file, verified(download(arguments, f"/salvage/{copy['store']}/{copy['key']}"), copy))
        except RuntimeError as error:
            problem = error
        else:
            return file.name
    if problem is not None:
        raise problem
    return None


def _is_saved(file: Path, sha512: str | None) -> bool:
    """Return whether `file` exists with this sha512, which means that an earlier run has saved it."""
    if not file.exists():
        return False
    with file.open("rb") as saved:
        return hashlib.file_digest(saved, "sha512").hexdigest() == sha512


def verified(pieces: Iterable[bytes], copy: dict[str, Any]) -> Iterator[bytes]:
    """Yield `pieces` unchanged, and then raise RuntimeError if their size or sha512 differs from that of the location
    `copy`.
    """
    digest = hashlib.sha512()
    size = 0
    for piece in pieces:
        digest.update(piece)
        size += len(piece)
        yield piece
    if copy["size"] not in (None, size) or copy["sha512"] not in (None, digest.hexdigest()):
        raise RuntimeError(f"data {copy['key']} in data store {copy['store']} are corrupt: size or sha512 differ")


def _write(file: Path, pieces: Iterable[bytes]) -> None:
    """Write a file that only this user can read. It is synced under a temporary name and then renamed, so it is never
    incomplete.
    """
    unfinished = file.with_name(f"{file.name}.part")
    try:
        with open(unfinished, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as out:
            out.writelines(pieces)
            out.flush()
            os.fsync(out.fileno())
        unfinished.replace(file)
    finally:
        unfinished.unlink(missing_ok=True)
