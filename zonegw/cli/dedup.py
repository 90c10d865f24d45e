"""`zonegw data convert`, which deduplicates a store's images or undoes that, and `zonegw data extract`, which writes a
deduplicated image to a file.
"""

import argparse
import asyncio
import os
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

from rich.filesize import decimal
from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

from raftreg.service.causes import cause_of
from raftreg.service.printing import PlainTable, progress_console
from zonegw.blobs.dedup import offline
from zonegw.blobs.dedup.layout import described
from zonegw.blobs.dedup.manifest import Gap, Manifest
from zonegw.blobs.dedup.pack_store import PackStore
from zonegw.cli.connection import Commands, add_verb, call_gateway, config_file, format_time, show
from zonegw.config.limits import Limits
from zonegw.config.stores import FilesystemConfig, stores_in
from zonegw.errors import GatewayError
from zonegw.stores.interface import is_key
from zonegw.stores.sparse import write_sparse

_CONVERT = """\
Rewrite the images of a store to match its setting `deduplicate`: as chunks if it is true, otherwise whole.

The gateway must be running and connected to the registry. It converts one image at a time, and continues if this
command is interrupted. Running it again shows the progress, or converts what is left. The exit status is 1 if an image
failed.
"""
_EXTRACT = """\
Write a deduplicated image to a file, from its store alone. Without IMAGE, list the images.

It needs no gateway, registry or database, and changes nothing in the store. With --store, only the [[stores]] of the
configuration are read. The exit status is 0 only if the file is complete and has the image's sha512. If the image is
corrupt, the file gets all intact parts, with zeros in the gaps; the gaps are listed, and the exit status is 1.
"""
_POLL_S = 0.25
_GAPS_SHOWN = 20


def add(verbs: Commands) -> None:
    text = "deduplicate the images of a data store, or undo their deduplication"
    convert = add_verb(verbs, "convert", text, _convert, description=_CONVERT)
    convert.add_argument("store", metavar="STORE", help="the data store's name in [[stores]]")
    text = "write a deduplicated image to a file, without a gateway"
    extract = add_verb(verbs, "extract", text, _extract, description=_EXTRACT)
    extract.add_argument(
        "image", metavar="IMAGE", nargs="?", help="the image's UUID, or the key of its data, which is faster to find"
    )
    extract.add_argument("--output", type=Path, metavar="FILE", help="the file to write; it must not exist")
    source = extract.add_mutually_exclusive_group(required=True)
    source.add_argument("--store", metavar="NAME", help="a data store in [[stores]]; ZONE.NAME if it sets `zone`")
    text = "the directory of a store; repeat it for the disks of a group"
    source.add_argument("--directory", type=Path, action="append", metavar="DIR", help=text)


def _bar() -> Progress:
    console = progress_console()
    columns = BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn()
    return Progress(*columns, console=console, disable=not console.is_terminal)


def _convert(arguments: argparse.Namespace) -> int:
    state = call_gateway(arguments, "POST", "/data/conversion", store=arguments.store)
    with _bar() as bar:
        task = bar.add_task("", total=None)
        while state["is_running"]:
            time.sleep(_POLL_S)
            state = call_gateway(arguments, "GET", "/data/conversion")
            bar.update(task, total=state["total_bytes"], completed=state["done_bytes"])
    form = "deduplicated" if state["deduplicate"] else "made whole, since the store lacks `deduplicate = true`"
    failures = (f"image {image}: {reason}" for image, reason in state["failed"].items())
    show(arguments, state, *failures, f"images {form}: {state['converted']}; failed: {len(state['failed'])}")
    return 1 if state["failed"] else 0


def _extract(arguments: argparse.Namespace) -> int:
    if (arguments.image is None) != (arguments.output is None):
        raise RuntimeError("give IMAGE and --output FILE; or neither, for a list of the images")
    if arguments.output is not None and os.path.lexists(arguments.output):
        raise RuntimeError(f"{arguments.output} exists: name a new file")
    try:
        return asyncio.run(_from_store(arguments))
    except GatewayError as error:
        raise RuntimeError(str(error)) from error
    except OSError as error:
        raise RuntimeError(f"{error.filename or arguments.output}: {error.strerror or cause_of(error)}") from error


@asynccontextmanager
async def _pack_store(arguments: argparse.Namespace) -> AsyncIterator[PackStore]:
    if arguments.directory:
        yield PackStore.at(*map(offline.Directory, arguments.directory))
        return
    file = config_file(arguments)
    entries = {f"{entry.zone}.{entry.name}" if entry.zone else entry.name: entry for entry in stores_in(file)}
    if (entry := entries.get(arguments.store)) is None:
        raise RuntimeError(f"{file} has no store {arguments.store!r}; it has: {', '.join(entries) or 'none'}")
    if isinstance(entry, FilesystemConfig):
        yield PackStore.at(offline.Directory(entry.directory))
        return
    from zonegw.stores.opening import open_data_store

    store = open_data_store(entry, Limits())
    try:
        if (pack_store := PackStore.of(store)) is None:
            raise RuntimeError(f"store {arguments.store} has no deduplicated images: use that storage's own tools")
        yield pack_store
    finally:
        await store.close()


async def _from_store(arguments: argparse.Namespace) -> int:
    async with _pack_store(arguments) as pack_store:
        wanted = (arguments.image or "").lower()
        manifests = (
            {wanted: await Manifest.open(pack_store, wanted)}
            if is_key(wanted)
            else await offline.manifests_in(pack_store)
        )
        if arguments.image is None:
            return _list(arguments, manifests)
        copies = [copy for key, copy in manifests.items() if copy and wanted in (key, copy.description.image)]
        if not copies:
            raise RuntimeError(f"the store has no intact manifest of {arguments.image!r}; without IMAGE you get a list")
        if len({copy.description.sha512 for copy in copies}) > 1:
            keys = ", ".join(copy.description.id for copy in copies)
            raise RuntimeError(f"different data were uploaded to that image; name one of their keys: {keys}")
        manifest = copies[0] if len(copies) == 1 else await _most_intact(copies)
        gaps = await _write(manifest, arguments.output)
    listed = [{"offset": start, "size": end - start, "object": described(container)} for start, end, container in gaps]
    document = _row(manifest) | {"is_complete": not gaps, "gaps": listed}
    if not gaps:
        return show(arguments, document, f"{arguments.output}: {decimal(manifest.size)}, with the right sha512")
    lines = [f"{gap['size']} bytes at offset {gap['offset']}: {gap['object']} is corrupt or missing" for gap in listed]
    if len(lines) > _GAPS_SHOWN:
        lines[_GAPS_SHOWN:] = [f"and {len(lines) - _GAPS_SHOWN} more gaps: --json lists all"]
    lost = f"{decimal(sum(gap.end - gap.start for gap in gaps))} of {decimal(manifest.size)}"
    show(arguments, document, *lines, f"{arguments.output} is INCOMPLETE: {lost} are lost, and filled with zeros")
    return 1


async def _most_intact(copies: list[Manifest]) -> Manifest:
    """Read the copies of an image, and return the copy with the fewest lost bytes. A repair may have left a corrupt
    copy beside an intact one.
    """
    lost = {}
    for manifest in copies:
        gaps: list[Gap] = []
        async for _ in offline.read_with_gaps(manifest, gaps):
            pass
        size = sum(gap.end - gap.start for gap in gaps)
        if not size:
            return manifest
        lost[size] = manifest
    return lost[min(lost)]


async def _write(manifest: Manifest, output: Path) -> list[Gap]:
    """Write a deduplicated image to the file `output`, with zeros for lost data, and return these gaps.

    Adjacent gaps that the same stored object caused are merged.
    """
    gaps: list[Gap] = []
    with tempfile.TemporaryDirectory(dir=output.parent, prefix="extract-") as directory, _bar() as bar:
        task = bar.add_task("", total=manifest.size)
        with tempfile.NamedTemporaryFile(dir=directory, delete=False) as file:
            async with aclosing(offline.read_with_gaps(manifest, gaps)) as pieces:
                async for piece in pieces:
                    write_sparse(file.fileno(), [piece])
                    bar.advance(task, len(piece))
            os.fsync(file.fileno())
        os.rename(file.name, output)
    joined: list[Gap] = []
    for gap in sorted(gaps):
        is_next = joined and (joined[-1].end, joined[-1].container) == (gap.start, gap.container)
        if is_next:
            joined[-1] = gap._replace(start=joined[-1].start)
        else:
            joined.append(gap)
    return joined


def _row(manifest: Manifest) -> dict[str, Any]:
    names = "image", "name", "owner", "created_us", "size", "sha512"
    return {"key": manifest.description.id} | {name: getattr(manifest.description, name) for name in names}


def _list(arguments: argparse.Namespace, manifests: dict[str, Manifest | None]) -> int:
    rows = sorted(map(_row, filter(None, manifests.values())), key=lambda row: row["created_us"] or 0)
    corrupt = [key for key, manifest in manifests.items() if manifest is None]
    table = PlainTable("image", "name", "owner", "created at", "size", title=f"{len(rows)} deduplicated images")
    for row in rows:
        created = format_time(row["created_us"]) if row["created_us"] else ""
        table.add_row(row["image"], row["name"] or "", row["owner"] or "", created, decimal(row["size"]))
    warnings = [f"the manifest {key} is corrupt" for key in corrupt]
    if not manifests and arguments.directory:
        warnings.append(
            "if you expected images: --directory takes the `directory` of a store, such as /var/lib/zonegw/data"
        )
    return show(arguments, {"images": rows, "damaged": corrupt}, table, *warnings)
