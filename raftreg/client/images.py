"""Requests about images: reads, writes, deletions, batches and imports."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from functools import cached_property
from typing import Any, TypedDict, Unpack, cast
from weakref import WeakSet

from raftreg import errors
from raftreg.client.arguments import (
    AttributeValue,
    BatchOperation,
    Consistency,
    ImageChanges,
    ImageIds,
    ImageQuery,
    ImageSelector,
    ImportOperation,
    NewImage,
    UpdateOptions,
)
from raftreg.client.ids import IdRequests
from raftreg.client.requests import Document, new_key, path_of
from raftreg.client.results import BatchResult, ImportResult
from raftreg.client.shared_writes import SharedWrites, Write
from raftreg.protocol import wire
from raftreg.state.schema import (
    Act,
    DataOwner,
    DeletionStatus,
    Image,
    ImageRemoved,
    UnfinishedImport,
)
from raftreg.state.validators.values import NUMBER_MAX

# Limits of one import request. It delays other writes by only some milliseconds, yet fits the largest image.
_IMPORTS_MAX = 256
_IMPORTS_BYTES_MAX = 640 * 1024
# The fields of the routes for single writes. The operations of a batch accept more.
_CREATE_FIELDS = NewImage.__optional_keys__
_UPDATE_FIELDS = UpdateOptions.__optional_keys__ | {"set", "unset", "base_version"}
_UUID_CHARS = 36

Ref = int | str | ImageSelector | ImageIds
"""A reference to an image: its number, its UUID, or {"number", "uuid"}, which must belong to the same image."""


class History(TypedDict):
    """The audit history of an image. `acts` are the users' actions, oldest first.

    `is_kept` is always true: they outlast the compaction of the changefeed.
    """

    number: int
    uuid: str
    is_kept: bool
    acts: list[Act]


class ImagePage(TypedDict):
    """One page of images. Pass `next` as `marker` to get the following page; it is None on the last page."""

    images: list[Image]
    next: int | None


class ImageRequests(IdRequests):
    """The methods of `Client` for images."""

    _writes: SharedWrites | None = None

    async def create_image(self, /, *, key: str | None = None, **fields: Unpack[NewImage]) -> Image:
        """Create an image, and return it."""
        attempt = self._encode("POST", "images", body=fields, key=key or new_key())
        operation = _operation("create_image", fields) if fields.keys() <= _CREATE_FIELDS else None
        return _written_image(await self._write(Write(attempt, operation)))

    async def get_image(
        self, ref: Ref, *, consistency: Consistency = "linearizable", max_staleness: float | None = None
    ) -> Image:
        """Return an image. Raises ImageNotFound, ImageDeleted.

        `max_staleness`, in seconds, applies to the consistency "bounded".
        """
        path, params = _path_and_params(ref)
        query = {**params, "consistency": consistency, "max_staleness": max_staleness}
        answer = await self.request("GET", path, params=query)
        image: Image = answer["image"]
        return image

    async def image_history(self, ref: Ref) -> History:
        """Return who did what to an image, also to a deleted one. Raises ImageNotFound."""
        path, params = _path_and_params(ref)
        acts: list[Act] = []
        async for page in self._pages(f"{path}/history", **params, after=0):
            acts += page["acts"]
        return {"number": page["number"], "uuid": page["uuid"], "is_kept": page["is_kept"], "acts": acts}

    async def list_images(self, /, **parameters: Unpack[ImageQuery]) -> ImagePage:
        """Return a page of images. `parameters` are those of GET images; pass `next` as `marker` for the next page."""
        return cast(ImagePage, await self.request("GET", "images", params=parameters))

    async def update_image(
        self,
        /,
        ref: Ref,
        set: ImageChanges | Mapping[str, AttributeValue] | None = None,
        *,
        unset: Sequence[str] = (),
        base_version: int | None = None,
        key: str | None = None,
        **more: Unpack[UpdateOptions],
    ) -> Image:
        """Change attributes of an image, such as "name", "properties.os_distro" or "tags", and return the image.

        Raises Conflict if one of these attributes has changed since `base_version`. Deactivating the image or narrowing
        its visibility never conflicts.
        """
        path, params = _path_and_params(ref)
        body = {"set": dict(set or {}), "unset": list(unset), **more}
        if base_version is not None:
            body["base_version"] = base_version
        attempt = self._encode("PATCH", path, params, body, key or new_key())
        operation = None
        if (image := _selector(ref)) and body.keys() <= _UPDATE_FIELDS:
            operation = _operation("update_image", {"image": image, **body})
        return _written_image(await self._write(Write(attempt, operation)))

    async def delete_image(
        self, ref: Ref, *, base_version: int | None = None, force: bool = False, key: str | None = None
    ) -> ImageRemoved:
        """Delete an image. Its number is never used again, nor is its UUID unless its import is withdrawn.

        A delete overrides concurrent changes, so the registry ignores `base_version`.
        """
        path, params = _path_and_params(ref)
        headers = {} if base_version is None else {"If-Match": str(base_version)}
        if force:
            params["force"] = "true"
        attempt = self._encode("DELETE", path, params, key=key or new_key(), headers=headers)
        operation = None
        if (image := _selector(ref)) and (base_version is None or _is_number(base_version)):
            fields = {"image": image, "base_version": base_version, "force": True if force else None}
            operation = _operation("delete_image", fields)
        return cast(ImageRemoved, await self._write(Write(attempt, operation)))

    async def close(self) -> None:
        """Close all connections. Running calls raise Unreachable or OutcomeUnknown."""
        for writes in self._all_writes:
            writes.close()
        await super().close()

    async def _write(self, write: Write) -> Document:
        """Send the write of one image. Concurrent writes share a request if the client's headers are the same for them.

        An adaptive client sends each write alone, since the write's deadline depends on the progress of its request.
        """
        self.http()  # raises in a second event loop, where the call would otherwise wait for the first loop
        if self._is_adaptive:
            return await self._perform(write.attempt, self._default_deadline_s)
        if self._writes is None or self._writes.headers != self.headers:
            self._writes = SharedWrites(self._perform, dict(self.headers), self.paths)
            self._all_writes.add(self._writes)
        return await self._writes.write(write, self._default_deadline_s)

    @cached_property
    def _all_writes(self) -> WeakSet[SharedWrites]:
        return WeakSet()

    async def deletion_statuses(self, images: Sequence[ImageIds]) -> list[DeletionStatus]:
        """Return for each image, named by both number and UUID, whether it is live, deleted or unknown."""
        answer = await self.request("POST", "images/fates", body={"images": list(images)}, safe=True)
        statuses: list[DeletionStatus] = answer["fates"]
        return statuses

    async def images_with_data(self, keys: Sequence[str]) -> list[DataOwner | None]:
        """Return for each data key the image whose data are stored under that key, or None if there is no such
        image.
        """
        answer = await self.request("POST", "images/by-data", body={"keys": list(keys)}, safe=True)
        images: list[DataOwner | None] = answer["images"]
        return images

    async def confirm_deletions(self, zone: str, numbers: Sequence[int]) -> int:
        """Confirm that the zone has removed the data of these deleted images; return how many were newly confirmed."""
        path = path_of("zones", zone, "deletions")
        answer = await self.request("POST", path, body={"numbers": list(numbers)}, safe=True)
        return int(answer["confirmed"])

    async def batch(
        self, operations: Sequence[BatchOperation], *, atomic: bool = False, key: str | None = None
    ) -> list[BatchResult]:
        """Apply several operations; return a result for each. An atomic batch raises AtomicRefused if one is refused.

        Without `atomic`, a batch whose outcome is unknown is retried only if all its operations have a `key`.
        """
        body = {"operations": list(operations), "atomic": atomic}
        safe = atomic or all("key" in operation for operation in operations)
        answer = await self.request("POST", "batch", body=body, key=(key or new_key()) if atomic else None, safe=safe)
        results: list[BatchResult] = answer["results"]
        return results

    async def import_batch(
        self, zone: str, operations: Sequence[ImportOperation], *, dry_run: bool = False
    ) -> list[ImportResult]:
        """Apply operations that import a Glance's images into a zone, and return a result for each.

        The operations are `import_image`, `withdraw_import` and `finish_import`; all are safe to repeat. A long list is
        split into several requests.
        """
        if not operations:
            return []
        body = {"operations": list(operations), "dry_run": dry_run}
        try:
            if len(operations) > _IMPORTS_MAX or len(wire.pack(body)) > _IMPORTS_BYTES_MAX:
                raise errors.TooLarge(f"the record is larger than {_IMPORTS_BYTES_MAX} bytes; remove properties")
            answer = await self.request("POST", path_of("zones", zone, "imports"), body=body, safe=True)
        except (errors.TooLarge, UnicodeEncodeError, OverflowError) as error:
            if len(operations) == 1:
                return [{"error": {"code": "invalid", "message": str(error)}}]
            halves = operations[: len(operations) // 2], operations[len(operations) // 2 :]
            return [result for half in halves for result in await self.import_batch(zone, half, dry_run=dry_run)]
        results: list[ImportResult] = answer["results"]
        return results

    async def unfinished_imports(self, zone: str, after: str | None = None) -> AsyncGenerator[UnfinishedImport, None]:
        """Yield the images whose import from Glance the zone has neither finished nor withdrawn, ordered by UUID."""
        async for page in self._pages(path_of("zones", zone, "imports"), limit=_IMPORTS_MAX, after=after):
            for unfinished in page["imports"]:
                yield unfinished


def _written_image(ok: Document) -> Image:
    """Return the image in the response to a write.

    Raises ImageDeleted if the write was a retry, and the image has been deleted since the first attempt.
    """
    image: Image | None = ok["image"]
    if image is None:
        raise errors.ImageDeleted(
            f"the write was applied, but image {ok['number']} was deleted since",
            **{name: ok[name] for name in ("number", "uuid", "version", "revision")},
        )
    return image


def _operation(op: str, fields: Mapping[str, object]) -> Document:
    """Return the operation of a batch that equals a single write, whose route ignores fields that are None."""
    operation: Document = {name: value for name, value in fields.items() if value is not None}
    operation["op"] = op
    return operation


def _selector(ref: Ref) -> ImageSelector | None:
    """Return a reference as a batch takes it, or None if only a URL can express it, such as a number in a string."""
    if isinstance(ref, Mapping):
        number = ref.get("number")
        uuid = ref.get("uuid")
    else:
        number = None if isinstance(ref, str) else ref
        uuid = ref if isinstance(ref, str) else None
    selector: ImageSelector = {}
    if number is not None:
        if not _is_number(number):
            return None
        selector["number"] = number
    if uuid is not None:
        if type(uuid) is not str or len(uuid) != _UUID_CHARS:
            return None
        selector["uuid"] = uuid.lower()
    return selector


def _is_number(value: object) -> bool:
    return type(value) is int and 0 < value <= NUMBER_MAX


def _path_and_params(ref: Ref) -> tuple[str, dict[str, Any]]:
    """Return the URL path and the query parameters that identify an image."""
    if not isinstance(ref, Mapping):
        return path_of("images", ref), {}
    given = {"number": ref.get("number"), "uuid": ref.get("uuid")}
    names = {kind: name for kind, name in given.items() if name is not None}
    if not names:
        raise errors.BadRequest("name an image by number, uuid or both")
    first = next(iter(names.values()))
    return path_of("images", first), names
