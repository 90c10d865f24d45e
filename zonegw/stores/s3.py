"""Data store in an S3 bucket.

Small objects are written by one request, others by a multipart upload; both appear only when they are complete. Each
body has its md5 beside the signed sha256, which not every server compares, so the bucket refuses corrupted data. The
parts of an interrupted upload are found by its key (`s3_uploads`), which was recorded before the upload began.
"""

import asyncio
import hashlib
import re
from base64 import b64encode
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import unquote_plus
from xml.sax.saxutils import escape

from zonegw.config.limits import GIB, MIB, Limits
from zonegw.config.stores import S3Config
from zonegw.errors import BodyTooLarge, DataUnavailable, NotFound
from zonegw.stores.connection import PROBE, Request, unix_time
from zonegw.stores.interface import Digests, Stored, gather, is_plain
from zonegw.stores.part_memory import Part, PartMemory, new_part
from zonegw.stores.retries import Temporary
from zonegw.stores.s3_connection import SHA256, S3Connection
from zonegw.stores.s3_uploads import UnfinishedUploads
from zonegw.stores.s3_versions import why_kept
from zonegw.stores.sending import PIECE_BYTES, Body, Pieces

# S3's bounds for every part but the last.
PART_MIN_BYTES = 5 * MIB
PART_MAX_BYTES = 5 * GIB
# Names in one page of a list: S3 returns no more.
PAGE_NAMES = 1000
# Attempts for each request of a health check: few, so that the status soon shows the reason for a failure.
CHECK_ATTEMPTS = 2


def part_bytes(limits: Limits, index: int, size: int | None) -> int:
    """Return the size of part `index` (from 0) in the multipart upload of an image of `size` bytes.

    If the size is unknown, parts double after each tenth of `s3_parts_max`, so that the defaults reach 12 TiB.
    """
    least = max(limits.s3_part_bytes, PART_MIN_BYTES)
    if size is None:
        return min(least << (index // max(1, limits.s3_parts_max // 10)), PART_MAX_BYTES)
    return min(max(least, -(-size // limits.s3_parts_max)), PART_MAX_BYTES)


class S3Store:
    """A data store that keeps each object under its key in an S3 bucket.

    `user` identifies this gateway, so that gateways that share the bucket use different probe objects.
    """

    kind = "s3"
    holds_parts = True

    def __init__(self, config: S3Config, limits: Limits, user: str = "") -> None:
        self.name = config.name
        # The probe object keeps its name across restarts, so that a check cleans up after an interrupted one.
        self._probe = f"{PROBE}-{hashlib.sha256(repr((user, config.name)).encode()).hexdigest()[:16]}"
        self._config = config
        self._limits = limits
        self._s3 = S3Connection(config, limits)
        self.recheck = self._s3.failed
        self._uploads = UnfinishedUploads(self._s3)
        self._memory = PartMemory(limits)

    def path(self, key: str) -> Path | None:
        return None

    # Writing.

    async def write(self, key: str, body: AsyncIterator[bytes], size: int | None = None) -> Stored:
        if size is not None and size > PART_MAX_BYTES * self._limits.s3_parts_max:
            raise self._too_large()
        digests = Digests(key)
        async with aclosing(digests.passing(gather(body, PIECE_BYTES))) as passing:
            pieces = Pieces(passing, size)
            with await self._part(pieces, 0, size) as first:
                if await pieces.more():
                    upload, _ = await self._begin(key)
                    tags = await self._put_parts(key, upload, first, pieces, size)
                    await pieces.check_end()
                    await self._complete(key, upload, tags, digests.size)
                else:
                    await pieces.check_end()
                    await self._put(key, first, {})
        return digests.stored(key, self.name)

    async def _part(self, pieces: Pieces, index: int, size: int | None) -> Part:
        if index >= self._limits.s3_parts_max:
            raise self._too_large()
        wanted = pieces.left(part_bytes(self._limits, index, size))
        return await new_part(self._memory, pieces.next(wanted), wanted, "md5", "sha256")

    def _too_large(self) -> BodyTooLarge:
        return BodyTooLarge(f"store {self.name} can't hold an image of this size (limits.s3_part_bytes, s3_parts_max)")

    async def _begin(self, key: str, attempts: int | None = None) -> tuple[str, str]:
        """Start a multipart upload. Return its ID, and the object key as the server has interpreted it."""
        begun = await self._s3.xml(Request("POST", key, params={"uploads": ""}), "InitiateMultipartUpload", attempts)
        if not (upload := begun.findtext("{*}UploadId")):
            raise DataUnavailable(f"store {self.name} returned no ID for an upload")
        return upload, begun.findtext("{*}Key") or key

    async def _put_parts(self, key: str, upload: str, part: Part, pieces: Pieces, size: int | None) -> list[str]:
        """Upload `part` and then the rest of `pieces` as further parts, and return their ETags.

        The next part is received while earlier parts are being sent.
        """
        slots = asyncio.Semaphore(self._limits.s3_parts_at_once_max)
        tasks: list[asyncio.Task[str]] = []

        def sent(part: Part, _task: object) -> None:
            part.close()
            slots.release()

        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    await slots.acquire()
                    params = {"partNumber": str(len(tasks) + 1), "uploadId": upload}
                    tasks.append(group.create_task(self._put(key, part, params)))
                    tasks[-1].add_done_callback(partial(sent, part))
                    if not await pieces.more():
                        break
                    part = await self._part(pieces, len(tasks), size)
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            part.close()
        return [task.result() for task in tasks]

    async def _put(self, key: str, part: Part, params: dict[str, str], attempts: int | None = None) -> str:
        body = Body(part, self._limits.store_idle_max_s, self._limits.store_put_wait_max_s)
        md5 = b64encode(part.digest("md5")).decode()
        headers = {"Content-Length": str(part.size), "Content-MD5": md5, SHA256: part.digest("sha256").hex()}
        async with self._s3.request(
            "PUT", key, params=params, headers=headers, body=body, attempts=attempts
        ) as response:
            return response.headers["ETag"]

    async def _complete(self, key: str, upload: str, tags: list[str], size: int, attempts: int | None = None) -> None:
        rows = "".join(
            f"<Part><PartNumber>{number}</PartNumber><ETag>{escape(tag)}</ETag></Part>"
            for number, tag in enumerate(tags, 1)
        )
        data = f"<CompleteMultipartUpload>{rows}</CompleteMultipartUpload>".encode()
        request = Request("POST", key, {"Content-Type": "application/xml"}, {"uploadId": upload}, data=data)
        try:
            await self._s3.xml(request, "CompleteMultipartUpload", attempts)
        except DataUnavailable as error:
            # If only the first response was lost, the retry finds no upload, but the object is complete.
            if isinstance(error, Temporary) or await self.size(key) != size:
                raise

    # Reading.

    async def size(self, key: str) -> int | None:
        return await self._s3.size(key)

    def read(self, key: str, start: int, end: int) -> AsyncGenerator[bytes]:
        return self._s3.read(key, start, end)

    async def glance_names(self, url: str) -> list[str]:
        match = re.fullmatch(r"s3(?:\+https?)?://(.+)/([^/]+)/([^/]+)", url)
        config = self._config
        if match is None or match[2] != config.bucket or not is_plain(match[3]):
            return []
        service = f"{config.bucket}.{match[1]}" if config.virtual_hosted else match[1]
        theirs, ours = (re.sub(r"^https?://|:(80|443)$", "", address.lower()) for address in (service, config.endpoint))
        return [match[3]] if theirs == ours else []

    async def foreign_names(self) -> list[str]:
        return [name async for name, _, _ in self.names() if is_plain(name)]

    async def names(self, prefix: str = "") -> AsyncGenerator[tuple[str, int, float]]:
        """Yield name, size and Unix time of each complete object whose name starts with `prefix`.

        For a multipart object, the time may be the start of its upload. Raises DataUnavailable.
        """
        params = {"list-type": "2", "encoding-type": "url", "max-keys": str(PAGE_NAMES)}
        if prefix:
            params["prefix"] = prefix
        while True:
            page = await self._s3.xml(Request("GET", "", params=params), "ListBucket")
            is_quoted = page.findtext("{*}EncodingType") == "url"
            with self._s3.translate_errors():
                for row in page.iterfind("{*}Contents"):
                    name = row.findtext("{*}Key", "")
                    size = int(row.findtext("{*}Size", ""))
                    modified_s = unix_time(row.findtext("{*}LastModified", ""))
                    yield unquote_plus(name) if is_quoted else name, size, modified_s
            if page.findtext("{*}IsTruncated") != "true":
                return
            token = page.findtext("{*}NextContinuationToken")
            if not token or token == params.get("continuation-token"):
                raise DataUnavailable(
                    f"store {self.name} returned a truncated object listing without a new continuation token"
                )
            params["continuation-token"] = token

    # Removal.

    async def delete(self, key: str, attempts: int | None = None) -> None:
        with suppress(NotFound):
            await self._s3.read_body(Request("DELETE", key), attempts)
        await self._uploads.abort(key, attempts)

    # State.

    async def reachable(self) -> bool:
        try:
            async with asyncio.timeout(self._limits.store_probe_max_s):
                await self.size(PROBE)
        except (TimeoutError, DataUnavailable):
            return False
        return True

    async def check(self) -> None:
        """Upload, download and delete a tiny probe object, and raise the error that real requests would get.

        It starts with a delete, so that nothing piles up in a bucket that refuses deletes.
        """
        key = self._probe
        attempts = CHECK_ATTEMPTS
        await self.delete(key, attempts)
        await self.size(key)
        upload, understood = await self._begin(key, attempts)
        if understood.lstrip("/") != key:  # listings would find neither this gateway's objects nor this upload
            await self._s3.read_body(Request("DELETE", key, params={"uploadId": upload}), attempts)
            cause = (
                f"S3 interprets the key {key} as {understood!r:.200}: "
                "`endpoint` contains the bucket's name, but `virtual_hosted` is false"
            )
            raise DataUnavailable(f"store {self.name} can't list its objects", cause=cause)
        with Part(None, ("md5", "sha256"), lambda: None) as part:
            # The plain upload comes first, because Swift keeps the parts of an object that a plain upload replaces.
            await part.add(b"?")
            await self._put(key, part, {}, attempts)
            await part.add(b"?")  # with the same size, a refused completion would pass for a repeated one
            tag = await self._put(key, part, {"partNumber": "1", "uploadId": upload}, attempts)
            await self._complete(key, upload, [tag], part.size, attempts)
        async for _ in self.read(key, 0, part.size):
            pass
        await self._begin(key, attempts)  # for the delete to abort
        await self.delete(key, attempts)

    async def space_kept(self) -> str | None:
        return await why_kept(self._s3, self._config.bucket)

    async def properties(self) -> dict[str, Any]:
        return {"endpoint": self._config.endpoint, "bucket": self._config.bucket}

    async def close(self) -> None:
        await self._s3.close()
