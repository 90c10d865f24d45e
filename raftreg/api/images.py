"""Images over HTTP: create, show, list, update, delete, and batches of those."""

from __future__ import annotations

import hashlib
import re
import uuid as uuids
from typing import Annotated, Any, cast

from aiohttp import web
from multidict import MultiMapping

from raftreg import errors
from raftreg.api import paging
from raftreg.api.archive import Archive
from raftreg.api.batch_log import note_images
from raftreg.api.bodies import Body
from raftreg.api.context import Caller, Context, Document, wants_msgpack
from raftreg.api.encoded_images import image_encoder
from raftreg.api.parameters import flag_parameter, number_parameter, refuse_unknown
from raftreg.model.api_schema import Identifier, ImageNumber, Schema, ShortName, Uuid, Version
from raftreg.model.restrictions import RestrictedZone
from raftreg.protocol import wire
from raftreg.state import queries
from raftreg.state.encoding.tables import View
from raftreg.state.history import archived, image_history
from raftreg.state.idempotency import SCOPE
from raftreg.state.images import listing
from raftreg.state.images.listing import BETWEEN, EQUAL
from raftreg.state.schema import DeletedImage, Image, ImageRef, ImageWritten, MemberChange, Tombstone
from raftreg.state.validators.image_rules import LOCATIONS_MAX, PROPERTY_PREFIX

_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE | re.ASCII)
_NUMBER = re.compile(r"[0-9]{1,16}", re.ASCII)
_NUMBER_MAX = 2**53 - 1

_BATCH_OPS = ("create_image", "update_image", "delete_image", "allocate_ids")
_NUMBERS_FILTERED = ("size", "min_disk", "min_ram", *(f"{name}_{end}" for name in BETWEEN for end in ("min", "max")))
_FLAGS_FILTERED = ("protected", "os_hidden", "lost")
_TEXTS_FILTERED = tuple(name for name in EQUAL if name not in (*_NUMBERS_FILTERED, *_FLAGS_FILTERED, "tag"))
_TAGS_FILTERED_MAX = _PROPERTIES_FILTERED_MAX = 16
_LIST_PARAMETERS = {
    *_TEXTS_FILTERED,
    *_NUMBERS_FILTERED,
    *_FLAGS_FILTERED,
    "tag",
    "sort",
    "limit",
    "marker",
    "consistency",
    "max_staleness",
}

_PropertyName = Annotated[str, Schema(pattern=r"^properties\.")]


class CreateBody(Body):
    """The metadata of a new image."""

    uuid: Uuid | None = None
    """The new image's UUID, which must never have been used. Default: the registry chooses one."""
    attributes: Annotated[dict[str, Any], Schema("Attributes")] | None = None
    properties: Annotated[dict[str, Any], Schema("ImageProperties")] | None = None
    tags: Annotated[list[Any], Schema("ImageTags")] | None = None
    home_zone: Identifier | None = None
    """The zone whose gateways can change the image during a partition. Default: the calling gateway's zone, or none for
    other callers.
    """
    number: ImageNumber | None = None
    """An unused number from a live ID block of the calling gateway. Default: the registry issues the next number."""
    locations: Annotated[list[Any], Schema(items="Location", maxItems=LOCATIONS_MAX)] | None = None
    """Existing copies of the image's data to register."""
    listed_in: Annotated[list[Any], Schema("ListedIn")] | None = None


class UpdateBody(Body):
    """Changes to one image, which are applied together or not at all."""

    base_version: Version | None = None
    """The version that the caller last read. The update is refused with `conflict` if an attribute that it changes was
    changed since. Default: no check.
    """
    set: dict[str, Any] | None = None
    """New values, by name: a core attribute, `tags`, `listed_in` (null for all zones), or `properties.NAME`."""
    unset: Annotated[list[Any], Schema(items=_PropertyName, maxItems=1024)] | None = None
    """The custom properties to remove, each as `properties.NAME`."""
    add_locations: Annotated[list[Any], Schema(items="Location")] | None = None
    """Copies of the data to register. Each replaces an existing location with the same key."""
    remove_locations: Annotated[list[Any], Schema(items=str)] | None = None
    """The `key` of each location to remove."""
    set_members: Annotated[dict[str, Any], Schema(additionalProperties=MemberChange, maxProperties=1024)] | None = None
    """Members to add or change, by project."""
    remove_members: Annotated[list[Any], Schema(items=ShortName, maxItems=1024)] | None = None
    """The IDs of the projects to stop sharing the image with."""
    force: bool | None = None
    """For operators: apply the change even if the home zone is unreachable."""


class BatchBody(Body):
    """Several writes in one request."""

    operations: Annotated[list[Any], Schema(items="BatchOperation", minItems=1, maxItems=512)]
    """The writes to apply, in order."""
    atomic: bool | None = None
    """If true, either all operations are applied or none. Default: each succeeds or fails by itself."""


class Images:
    """Handlers that read and write image metadata: /registry/v1/images and /registry/v1/batch."""

    def __init__(self, context: Context, archive: Archive) -> None:
        self._context = context
        self._archive = archive

    def routes(self) -> list[web.RouteDef]:
        images = f"{wire.PREFIX}/images"
        image = f"{wire.PREFIX}/images/{{image}}"
        return [
            web.post(images, self.create),
            web.get(images, self.list, allow_head=False),
            web.get(image, self.show, allow_head=False),
            web.get(f"{image}/history", self.history, allow_head=False),
            web.patch(image, self.update),
            web.delete(image, self.delete),
            web.post(f"{wire.PREFIX}/batch", self.batch),
        ]

    async def create(self, request: web.Request) -> web.Response:
        """Create an image. The registry chooses a UUID and issues a number if the body has none."""
        context = self._context
        caller = context.caller(request)
        command = _create_command((await context.body(request, CreateBody)).given(), caller, context.key(request))
        ok = cast(ImageWritten, await context.propose(request, command))
        location = {"Location": f"{wire.PREFIX}/images/{ok['number']}"}
        return context.respond(request, ok, 201, location)

    async def show(self, request: web.Request) -> web.Response:
        """Respond with the image that the path names: {"image": image}."""
        ref = reference(request)
        view = await self._context.view(request)
        if (zone := self._context.restricted_zone(request)) and _is_hidden(view, ref, zone):
            _require_image(None, ref)
        row = queries.live_row(view, ref) if len(ref) == 1 else None
        if row:
            as_msgpack = wants_msgpack(request)
            encoded = image_encoder(as_msgpack=as_msgpack).encode(row)
            body = wire.encode({"image": wire.embedded(encoded, as_msgpack=as_msgpack)}, as_msgpack=as_msgpack)
            return self._context.respond_encoded(body, as_msgpack)
        image = queries.get_image(view, ref)
        if image is None and (remains := archived.find(view, ref)):
            raise await self._archive.deleted_error(remains, ref)
        return self._context.respond(request, {"image": _require_image(image, ref)})

    async def history(self, request: web.Request) -> web.Response:
        """Respond with a page of an image's audit history: {"number", "uuid", "is_kept", "acts", "next"}."""
        ref = reference(request)
        after = number_parameter(request.query, "after") or 0
        view = await self._context.view(request)
        image = queries.get_image(view, ref)
        if image is None and (remains := archived.find(view, ref)):
            return self._context.respond(request, await self._archive.history(remains, ref, after))
        if image is None or not ref.items() <= image.items():
            image = _require_image(image, ref)
        acts, following = image_history.page(view, image, after)
        about = {
            "number": image["number"],
            "uuid": image["uuid"],
            "is_kept": True,
        }
        return self._context.respond(request, {**about, "acts": acts, "next": following})

    async def update(self, request: web.Request) -> web.Response:
        """Change an image's attributes. With `base_version` or If-Match, refuse if any of them has changed since.

        Deactivating the image or narrowing its visibility never conflicts.
        """
        changes = (await self._context.body(request, UpdateBody)).given()
        command = {"op": "update_image", "image": reference(request), "set": {}, "unset": [], **changes}
        command.update(_base_version(request))
        return await self._context.write(request, command)

    async def delete(self, request: web.Request) -> web.Response:
        """Delete an image. Its number is never used again, nor is its UUID unless its import is withdrawn."""
        command = {"op": "delete_image", "image": reference(request), **_base_version(request)}
        if flag_parameter(request.query, "force"):
            command["force"] = True
        return await self._context.write(request, command)

    async def batch(self, request: web.Request) -> web.Response:
        """Apply a batch of operations, and respond with {"results": [{"ok"} or {"error"}, ...]} in the same order.

        With `atomic`, all operations are applied or none.
        """
        context = self._context
        caller = context.caller(request)
        body = await context.body(request, BatchBody)
        operations = self._operations(body.operations, caller)
        if body.atomic:
            return await context.write(request, {"op": "atomic", "operations": operations})
        if wire.HEADER_KEY in request.headers:
            raise errors.BadRequest(f"{wire.HEADER_KEY} is only for atomic batches; give each operation its own `key`")
        results = await context.propose_all(request, operations)
        note_images(request, operations, results)
        return context.respond(request, {"results": results})

    def _operations(self, operations: list[Any], caller: Caller) -> list[Document]:
        if not 0 < len(operations) <= self._context.limits.batch_operations_max:
            raise errors.TooLarge(f"a batch must have 1 to {self._context.limits.batch_operations_max} operations")
        return [_operation(operation, position, caller) for position, operation in enumerate(operations)]

    async def list(self, request: web.Request) -> web.Response:
        """Respond with a page of images: {"images", "next": the `marker` for the following page, or null}.

        A page ends at its limit of rows or bytes. With filters that no index covers, it may be short, even empty,
        before the end.
        """
        context = self._context
        query = request.query
        filters = _filters(query)
        limits = context.limits
        limit = number_parameter(query, "limit")
        rows_max = min(limits.page_rows_default if limit is None else limit, limits.page_rows_max)
        marker = number_parameter(query, "marker")
        sort, descending = _order(query.get("sort", "created_at:desc"))
        view = await paging.view_for_page(context, request, rows_max)
        after: int | Tombstone | None = marker
        if marker is not None and archived.serial_of(view, marker):
            after = await self._archive.tombstone(marker) or marker
        opening = listing.open_scan(
            context.reads.view, **filters, sort=sort, descending=descending, marker=after, limit=rows_max
        )
        return await paging.respond_with_images(context, request, await paging.run_steps(opening), rows_max, {})


def _filters(query: MultiMapping[str]) -> Document:
    """Parse the filters in a query string into arguments for `listing.open_scan`. Raises BadRequest."""
    properties = {name[len(PROPERTY_PREFIX) :]: query[name] for name in query if name.startswith(PROPERTY_PREFIX)}
    others = {name: query[name] for name in query if not name.startswith(PROPERTY_PREFIX)}
    refuse_unknown(others, _LIST_PARAMETERS, ", and properties.NAME")
    tags = query.getall("tag", [])
    for count, most, what in (
        (len(tags), _TAGS_FILTERED_MAX, "tags"),
        (len(properties), _PROPERTIES_FILTERED_MAX, "properties"),
    ):
        if count > most:
            raise errors.BadRequest(f"the request filters by {count} {what}; at most {most} are allowed")
    filters: Document = {name: query[name] for name in _TEXTS_FILTERED if name in query}
    filters |= {name: number_parameter(query, name) for name in _NUMBERS_FILTERED if name in query}
    filters |= {name: flag_parameter(query, name) for name in _FLAGS_FILTERED if name in query}
    return {**filters, "tags": tags, "properties": properties}


def _create_command(fields: Document, caller: Caller, key: str | None) -> Document:
    """Complete `fields` into a `create_image` command. The home zone defaults to the calling gateway's zone."""
    zone = caller.actor.get("zone")
    fields.setdefault("home_zone", zone)
    if "uuid" not in fields:
        fields["uuid"] = _new_uuid(caller, key)
    fields.setdefault("attributes", {})
    fields["op"] = "create_image"
    return fields


def _new_uuid(caller: Caller, key: str | None) -> str:
    """Return a random UUID, or one derived from the idempotency key: a retry must propose the same command."""
    if key is None:
        return str(uuids.uuid4())
    scope = [caller.actor.get(name) for name in SCOPE]
    digest = hashlib.blake2b(wire.pack([*scope, key]), digest_size=16, person=b"raftreg uuid").digest()
    return str(uuids.UUID(bytes=digest, version=4))


def _operation(operation: Any, position: int, caller: Caller) -> Document:
    """Return one operation of a batch as a command. Its actor is always the caller."""
    if not isinstance(operation, dict) or operation.get("op") not in _BATCH_OPS:
        raise errors.BadRequest(f"operation {position}: `op` must be one of {', '.join(_BATCH_OPS)}")
    command = operation.copy()
    if command["op"] == "create_image":
        command = _create_command(command, caller, command.get("key"))
    command["actor"] = caller.actor
    return command


def reference(request: web.Request) -> ImageRef:
    """Return the image reference in the request's path and query: number, UUID or both. Raises BadRequest."""
    if not request.rel_url.raw_query_string:
        return _parse_reference(request.match_info["image"])
    names = [
        request.match_info["image"],
        *(request.query[name] for name in ("number", "uuid") if name in request.query),
    ]
    ref: ImageRef = {}
    for name in names:
        parsed = _parse_reference(name)
        for kind, value in parsed.items():
            if ref.get(kind, value) != value:
                raise errors.BadRequest(
                    f"the request names two images: {kind} {ref.get(kind)} and {value}", code="image_mismatch"
                )
        ref.update(parsed)
    return ref


def _parse_reference(name: str) -> ImageRef:
    if _NUMBER.fullmatch(name) and 0 < int(name) <= _NUMBER_MAX:
        return {"number": int(name)}
    if _UUID.fullmatch(name):
        return {"uuid": name.lower()}
    raise errors.BadRequest(f"{name[:60]!r} is neither an image number (1 to {_NUMBER_MAX}) nor a UUID")


def _require_image(image: Image | DeletedImage | None, ref: ImageRef) -> Image:
    """Return the image if it is live and matches `ref`; otherwise raise ImageNotFound, ImageDeleted or BadRequest."""
    if image is not None and "deleted" not in image and ref.items() <= image.items():
        return image
    named = " and ".join(f"{kind} {value}" for kind, value in ref.items())
    if image is None:
        raise errors.ImageNotFound(f"no image with {named}")
    if "deleted" in image:
        raise errors.ImageDeleted(f"the image with {named} was deleted{_holders_note(image['holders'])}", **image)
    raise errors.BadRequest(f"{named} are not the same image", code="image_mismatch")


def _is_hidden(view: View, ref: ImageRef, zone: RestrictedZone) -> bool:
    """Return whether an image must look unknown to a restricted zone. It learns of a deletion only by the UUID."""
    image = queries.get_image(view, ref)
    if image is None or "deleted" in image:
        return "number" in ref
    return not zone.may_read(image)


def _holders_note(holders: list[str]) -> str:
    return f"; {', '.join(holders)} may still have its data" if holders else ""


def _base_version(request: web.Request) -> Document:
    text = request.headers.get("If-Match")
    if text is None or text == "*":
        return {}
    bare = text.strip('"')
    if not (_NUMBER.fullmatch(bare) and int(bare) > 0):
        raise errors.BadRequest(f"If-Match must be the image's version, a whole number, not {text[:40]!r}")
    return {"base_version": int(bare)}


def _order(text: str) -> tuple[str, bool]:
    """Parse a `sort` parameter (KEY, KEY:asc or KEY:desc) into (key, descending). `listing` refuses unknown keys."""
    key, _, direction = text.partition(":")
    if direction not in ("", "asc", "desc"):
        raise errors.BadRequest(f"sort={text[:60]!r}: use KEY, KEY:asc or KEY:desc")
    return key, direction == "desc"
