"""Serves the archive of deleted images: its files to other peers, and its records to the image routes."""

from __future__ import annotations

from contextlib import suppress

from aiohttp import web

from raftreg import errors
from raftreg.api.context import Context, Document
from raftreg.api.parameters import number_parameter
from raftreg.listeners.request_log import note
from raftreg.peer.archive_keeper import ArchiveKeeper
from raftreg.protocol import wire
from raftreg.state.history import archived, image_history
from raftreg.state.history.archived import ArchivedImage
from raftreg.state.schema import ImageRef, Tombstone

_DELETION_DETAILS = ("uuid", "version", "revision", "deleted_at")


class Archive:
    """Serves this peer's archive files at /registry/v1/archive/{file}, and looks up archived images for other
    routes.
    """

    def __init__(self, context: Context, keeper: ArchiveKeeper) -> None:
        self._context = context
        self._keeper = keeper

    def routes(self) -> list[web.RouteDef]:
        return [web.get(f"{wire.PREFIX}/archive/{{file}}", self.read, allow_head=False)]

    async def read(self, request: web.Request) -> web.Response:
        """Respond with {"data"} from an archive file: the record of image `number`, or a piece from `offset` on.

        With neither query parameter, the file is only verified, and the data are empty.
        """
        name = request.match_info["file"]
        offset = number_parameter(request.query, "offset")
        number = number_parameter(request.query, "number")
        serial = number_parameter({"serial": name.partition("-")[0]}, "serial")
        file = archived.get_file(self._context.reads.view(), serial)
        data = None
        if file is not None and file.name == name:
            if number is not None:
                data = await self._keeper.own_record(file, number)
            elif offset is not None:
                with suppress(OSError):
                    data = await self._keeper.piece(file, offset)
            elif await self._keeper.holds(file):
                data = b""
        if data is None:
            # Log no warning: peers request a new file from each other, and the status reports a file that stays
            # missing.
            note(request, outcome="read")
            raise errors.NotFound(
                f"this peer can't read the requested data from archive file {name[:60]!r}", code="archive_missing"
            )
        return self._context.respond(request, {"data": data})

    async def deleted_error(self, remains: ArchivedImage, ref: ImageRef) -> errors.ImageDeleted:
        """Return the ImageDeleted error for a deleted image that was moved from the database to the archive.

        Details that only the archive file has are None if that file is unavailable.
        """
        known: Document = remains._asdict()
        with suppress(errors.Unavailable):
            if record := await self._keeper.record(remains.number):
                known = dict(record.tombstone)
        named = " and ".join(f"{kind} {value}" for kind, value in ref.items())
        details: Document = {name: known.get(name) for name in _DELETION_DETAILS}
        message = f"the image with {named} was deleted"
        return errors.ImageDeleted(message, deleted=True, number=remains.number, holders=[], **details)

    async def history(self, remains: ArchivedImage, ref: ImageRef, after: int) -> Document:
        """Return the history of an archived image after revision `after`, as a single page.

        Raises Unavailable, and ImageDeleted if the number and UUID in `ref` belong to different images.
        """
        if ref.get("uuid") != remains.uuid:
            raise await self.deleted_error(remains, ref)
        record = await self._keeper.record(remains.number)
        uuid, kept = (record.tombstone["uuid"], record.acts) if record else (remains.uuid, [])
        acts = [act._asdict() for act in map(image_history.StoredAct._make, kept) if act.revision > after]
        return {"number": remains.number, "uuid": uuid, "is_kept": True, "acts": acts, "next": None}

    async def tombstone(self, number: int) -> Tombstone | None:
        """Return the tombstone of an archived image, or None. Raises Unavailable."""
        record = await self._keeper.record(number)
        return None if record is None else record.tombstone
