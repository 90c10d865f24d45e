"""Data store in a Swift container.

An object appears when it is complete. Data that are larger than `swift_segment_bytes`, or of unknown size, are written
as segments KEY/00000000 and so on to the container CONTAINER_segments, and appear with their manifest (a static large
object). Segments without a manifest belong to an interrupted upload: `delete` finds them by the key, which was recorded
before the upload began. Glance's large objects are dynamic ones, with the segments UUID-00001 and so on beside them.
"""

import hashlib
import json
import re
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from zonegw.config.limits import GIB, MIB, Limits
from zonegw.config.stores import SwiftConfig
from zonegw.errors import BodyTooLarge, DataUnavailable
from zonegw.stores.connection import PROBE, Request, unix_time
from zonegw.stores.interface import Digests, Stored, gather, is_plain, placed, split_place
from zonegw.stores.part_memory import PartMemory, new_part
from zonegw.stores.sending import PIECE_BYTES, Body, Pieces, with_pauses
from zonegw.stores.swift_connection import SwiftConnection

# Swift's default bound for an object.
SEGMENT_MAX_BYTES = 5 * GIB
# An object or segment up to this size is buffered until Swift has confirmed it. Larger ones are streamed, and so can be
# retried only before their first byte.
KEPT_MAX_BYTES = 256 * MIB
# Swift aborts an idle request after its `client_timeout`, 60 s by default. A streamed segment of unknown size therefore
# ends when the client pauses for this long.
PAUSE_S = 20
# Names in one page of a list.
PAGE_NAMES = 1000
_GLANCE_SEGMENTS_MAX = 99_999
_is_uuid = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE).fullmatch
_OCTETS = {"Content-Type": "application/octet-stream"}


class _Listed(msgspec.Struct):
    name: str
    bytes: int = 0
    last_modified: str = ""


class SwiftStore:
    """A data store that keeps each object under its key in a Swift container."""

    kind = "swift"
    holds_parts = True

    def __init__(self, config: SwiftConfig, limits: Limits) -> None:
        self.name = config.name
        self._container = config.container
        self._segments = f"{config.container}_segments"
        self._limits = limits
        self._swift = SwiftConnection(config, limits)
        self.recheck = self._swift.failed
        self._memory = PartMemory(limits)

    def path(self, key: str) -> Path | None:
        return None

    def _locate(self, key: str) -> tuple[str, str]:
        """Return the Swift container and the object name under which `key` is stored."""
        name, suffix = split_place(key)
        return (f"{self._container}_{suffix}", name) if suffix else (self._container, key)

    async def glance_names(self, url: str) -> list[str]:
        """Return the object name for Glance's `swift://` location as a list; empty if it names another container.

        Glance may append the first characters of the object's name to the container's name. The URL doesn't name the
        account.
        """
        match = re.fullmatch(rf"swift(?:\+\w+)?://.+/{re.escape(self._container)}(?:_([0-9a-f-]+))?/([^/]+)", url)
        suffix, name = match.groups("") if match else ("", "")
        return [placed(name, suffix)] if is_plain(name) and name.lower().startswith(suffix) else []

    async def foreign_names(self) -> list[str]:
        """List other services' objects in the container and, if the account can be listed, in Glance's additional
        containers `CONTAINER_SUFFIX`.
        """
        containers = [self._container]
        with suppress(DataUnavailable):
            listed = await self._list_all("", f"{self._container}_")
            containers += [name for name in listed if re.fullmatch(r"_[0-9a-f-]+", name.removeprefix(self._container))]
        return [name for container in containers for name in await self._list_all(container) if is_plain(name)]

    async def _list_all(self, container: str, prefix: str = "") -> list[str]:
        names = [""]
        while rows := await self._list_page(container, prefix=prefix, marker=names[-1], limit=str(PAGE_NAMES)):
            if rows[-1].name <= names[-1]:
                raise DataUnavailable(f"store {self.name} ignored the paging marker of an object listing")
            names += [row.name for row in rows]
        return names[1:]

    # Writing.

    async def write(self, key: str, body: AsyncIterator[bytes], size: int | None = None) -> Stored:
        limits = self._limits
        digests = Digests(key)
        segment_bytes = max(limits.swift_segment_bytes, -(-(size or 0) // limits.swift_segments_max))
        if segment_bytes > max(limits.swift_segment_bytes, SEGMENT_MAX_BYTES):
            raise self._too_large()
        passing = digests.passing(gather(body, PIECE_BYTES))
        async with aclosing(passing), aclosing(with_pauses(passing, PAUSE_S)) as pausing:
            pieces = Pieces(pausing if size is None else passing, size)
            if not await pieces.more():
                await pieces.check_end()
                await self._create(*self._locate(key), _OCTETS)
            elif size is not None and size <= segment_bytes:
                await self._put(*self._locate(key), pieces, size)
            else:
                await self._put_segments(key, pieces, segment_bytes)
        return digests.stored(key, self.name)

    def _too_large(self) -> BodyTooLarge:
        return BodyTooLarge(f"store {self.name} can't hold an image of this size (limits.swift_segments_max)")

    async def _put(
        self, container: str, name: str, pieces: Pieces, max_bytes: int, until_pause: bool = False
    ) -> dict[str, Any]:
        """Write up to `max_bytes` of `pieces` as one object, and return its entry for a large object's manifest."""
        size = pieces.left(max_bytes)
        waits = (self._limits.store_idle_max_s, self._limits.store_put_wait_max_s)
        if size <= KEPT_MAX_BYTES:
            with await new_part(self._memory, pieces.next(size), size, "md5") as part:
                size = part.size
                md5 = part.digest("md5").hex()
                headers = _OCTETS | {"Content-Length": str(size), "ETag": md5}
                etag = await self._create(container, name, headers, Body(part, *waits))
        else:
            digests = Digests()
            headers = _OCTETS | ({"Content-Length": str(size)} if pieces.announced else {})
            stream = digests.passing(pieces.next(size, until_pause=until_pause))
            etag = await self._create(container, name, headers, Body(stream, *waits))
            size = digests.size
            md5 = digests.md5
        if etag != md5:
            raise DataUnavailable(
                f"store {self.name} reports md5 {etag}, which differs from that of the sent data; they are discarded"
            )
        return {"path": f"/{container}/{name}", "etag": md5, "size_bytes": size}

    async def _put_segments(self, key: str, pieces: Pieces, segment_bytes: int) -> None:
        """Write `pieces` as a static large object: first the segments, then their manifest."""
        rows: list[dict[str, Any]] = []
        while await pieces.more():
            if len(rows) >= self._limits.swift_segments_max:
                raise self._too_large()
            may_be_short = len(rows) < self._limits.swift_segments_max // 2
            rows.append(await self._put(self._segments, _segment(key, len(rows)), pieces, segment_bytes, may_be_short))
        await pieces.check_end()
        manifest = json.dumps(rows).encode()
        params = {"multipart-manifest": "put"}
        etag = await self._create(*self._locate(key), _OCTETS, params=params, data=manifest)
        as_plain_object = hashlib.md5(manifest, usedforsecurity=False).hexdigest()
        if etag == as_plain_object and await self.size(key) != sum(row["size_bytes"] for row in rows):
            await self._remove("/".join(self._locate(key)))
            raise DataUnavailable(f"store {self.name} can't join segments", cause="add `slo` to Swift's pipeline")

    async def _create(
        self,
        container: str,
        name: str,
        headers: dict[str, str],
        body: Body | None = None,
        *,
        also: tuple[int, ...] = (),
        attempts: int | None = None,
        **more: Any,
    ) -> str | None:
        """Write an object, and return its ETag, or None if the response status is in `also`.

        The container is created only if it is missing, because a user with access through an ACL may not create it.
        """
        put = partial(self._swift.request, "PUT", attempts=attempts)
        for _ in range(2):
            async with put(f"{container}/{name}", headers=headers, body=body, also=(404, *also), **more) as response:
                if response.status != 404:
                    return None if response.status in also else response.headers.get("ETag", "").strip('"')
                response.close()
            async with put(container):
                if body is not None and body.is_spent:
                    break
        raise DataUnavailable(f"store {self.name} is unavailable", cause=f"the container {container} was missing")

    # Reading.

    async def size(self, key: str) -> int | None:
        return await self._swift.size("/".join(self._locate(key)))

    def read(self, key: str, start: int, end: int) -> AsyncGenerator[bytes]:
        return self._swift.read("/".join(self._locate(key)), start, end)

    async def names(self, prefix: str = "") -> AsyncGenerator[tuple[str, int, float]]:
        """Yield name, size and Unix time of each complete object whose name starts with `prefix`.

        Swift's listings lag, so call `size` before treating an object as missing or corrupt. Raises DataUnavailable.
        """
        marker = ""
        while rows := await self._list_page(self._container, prefix=prefix, marker=marker, limit=str(PAGE_NAMES)):
            if rows[-1].name <= marker:
                raise DataUnavailable(f"store {self.name} ignored the paging marker of an object listing")
            with self._swift.translate_errors():
                for row in rows:
                    # A dynamic large object, as Glance writes them, is listed as empty.
                    size = row.bytes or await self.size(row.name)
                    if size is not None:
                        yield row.name, size, unix_time(row.last_modified)
            marker = rows[-1].name

    async def _list_page(self, container: str, **params: str) -> list[_Listed]:
        text = await self._swift.read_body(Request("GET", container, params=params | {"format": "json"}, also=(404,)))
        try:
            return msgspec.json.decode(text or b"[]", type=list[_Listed])
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise DataUnavailable(f"store {self.name} returned an invalid list of objects", cause=error) from error

    # Removal.

    async def delete(self, key: str) -> None:
        """Delete the object, and then its segments.

        In this order, an interruption leaves nothing readable, and a retry still finds the segments by the key.
        """
        container, name = self._locate(key)
        await self._remove(f"{container}/{name}")
        await self._remove_segments(self._segments, f"{key}/", 8, range(self._limits.swift_segments_max))
        if _is_uuid(name):
            await self._remove_segments(container, f"{name}-", 5, range(1, _GLANCE_SEGMENTS_MAX + 1))

    async def _remove_segments(self, container: str, prefix: str, digits: int, numbers: range) -> None:
        """Delete the segments whose names are `prefix` plus a number of `digits` digits.

        Swift's listings lag and may lack any segment, so this also probes for further numbers. Segments are numbered
        without gaps, and deleting the last one first keeps them so after an interruption.
        """
        # Other names are left out, or a wrong list would get other images' data deleted.
        is_segment = re.compile(rf"{re.escape(prefix)}[0-9]{{{digits}}}").fullmatch
        listed = {
            int(row.name[-digits:]) for row in await self._list_page(container, prefix=prefix) if is_segment(row.name)
        }
        end = min(max(listed, default=numbers.start - 1) + 1, numbers.stop)
        while end in numbers and await self._exists(f"{container}/{prefix}{end:0{digits}}"):
            end += 1
        for number in sorted(listed.union(range(numbers.start, end)), reverse=True):
            await self._remove(f"{container}/{prefix}{number:0{digits}}")

    async def _exists(self, path: str) -> bool:
        async with self._swift.request("HEAD", path, also=(404,)) as response:
            return response.status != 404

    async def _remove(self, path: str) -> None:
        await self._swift.read_body(Request("DELETE", path, also=(404,)))

    # State.

    async def check(self) -> None:
        """Test whether the containers for objects and for segments can be written and listed, and raise the error that
        an upload would get.

        The test writes with a wrong ETag, which Swift checks last, so it leaves no object.
        """
        for container in (self._container, self._segments):
            etag = await self._create(container, PROBE, _OCTETS | {"ETag": "0" * 32}, also=(422,), attempts=2)
            if etag is not None:
                await self._remove(f"{container}/{PROBE}")
            await self._list_page(container, prefix=PROBE)

    async def space_kept(self) -> str | None:
        reasons = []
        for container in (self._container, self._segments):
            async with self._swift.request("HEAD", container, also=(404,), attempts=1) as response:
                if reason := _versioning(response.headers):
                    reasons.append(f"versioning of container {container} {reason}")
        return "; ".join(reasons) or None

    async def reachable(self) -> bool:
        try:
            async with self._swift.request("HEAD", self._container, also=(404,), attempts=1):
                return True
        except DataUnavailable:
            return False

    async def properties(self) -> dict[str, Any]:
        properties: dict[str, Any] = {"container": self._container}
        async with self._swift.request("HEAD", self._container, also=(404,)) as response:
            for name, header in (("used_bytes", "Bytes-Used"), ("quota_bytes", "Meta-Quota-Bytes")):
                if value := response.headers.get(f"X-Container-{header}"):
                    properties[name] = int(value)
        return properties

    async def close(self) -> None:
        await self._swift.close()


def _versioning(headers: Mapping[str, str]) -> str | None:
    """Describe which data a container's versioning keeps, with the remedy; None if `headers` show no versioning."""
    for header, kept in (("X-History-Location", "deleted"), ("X-Versions-Location", "overwritten")):
        if archive := headers.get(header):
            return f"moves {kept} data to {archive:.256}: remove its header {header}, then delete them there"
    advice = "the old versions, which its list shows with ?versions"
    return {
        "true": f"keeps all data after their deletion: set X-Versions-Enabled to false, then delete {advice}",
        "false": f"is suspended, but data from before that stay after their deletion: delete {advice}",
    }.get(headers.get("X-Versions-Enabled", "").lower())


def _segment(key: str, index: int) -> str:
    return f"{key}/{index:08}"
