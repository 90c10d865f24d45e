"""Corrupts a chunk in a zone's deduplicating store, by changing its bytes in every pack and every copy of a pack."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

from chaos.dedup.cluster import ON_FILES, DedupCluster
from zonegw.config.limits import Limits
from zonegw.errors import NotFound
from zonegw.stores.s3 import S3Store
from zonegw.stores.s3_connection import S3Connection


def flipped(data: bytes) -> bytes:
    return bytes([data[0] ^ 1]) + data[1:]


async def replace(cluster: DedupCluster, zone: str, old: bytes, new: bytes) -> list[str]:
    """Replace the bytes `old` with `new` in a zone's packs, and return the names of the packs that contained `old`.

    If `new` equals `old`, this only searches.
    """
    if zone == ON_FILES:
        directories = map(cluster.groups[zone].data_dir, cluster.groups[zone].peers)
        files = [file for directory in directories for file in directory.glob("data/??/*.pack")]
        return [file.name for file in files if await asyncio.to_thread(_replace_in_file, file, old, new)]
    store = S3Store(cluster.bucket, Limits())
    connection = S3Connection(cluster.bucket, Limits())
    matches = []
    try:
        for name in [listed[0] async for listed in store.names() if listed[0].endswith(".pack")]:
            with suppress(NotFound):
                # Read the whole object, not its listed size: garbage collection may have rewritten it under the same
                # name.
                async with connection.request("GET", name) as response:
                    data = await response.read()
                if old in data:
                    matches.append(name)
                    if new != old:
                        await store.write(name, _body(data.replace(old, new)), len(data))
    finally:
        await store.close()
        await connection.close()
    return matches


async def _body(data: bytes) -> AsyncIterator[bytes]:
    yield data


def _replace_in_file(file: Path, old: bytes, new: bytes) -> bool:
    with suppress(FileNotFoundError), file.open("rb+") as opened:
        offset = opened.read().find(old)
        if offset >= 0 and new != old:
            opened.seek(offset)
            opened.write(new)
        return offset >= 0
    return False
