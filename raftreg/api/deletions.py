"""Deletions over HTTP: which images were deleted, and which zones have removed the data."""

from __future__ import annotations

from typing import Annotated, Any

from aiohttp import web

from raftreg import errors
from raftreg.api import paging
from raftreg.api.bodies import Body
from raftreg.api.context import Handlers
from raftreg.model.api_schema import ImageNumber, Schema, ShortName
from raftreg.protocol import wire
from raftreg.state import queries
from raftreg.state.limits import CONFIRMATIONS_MAX
from raftreg.state.schema import ImageIds, ImageRef
from raftreg.state.servers.standing import standing_of
from raftreg.state.validators.fields import check_copies, check_reference
from raftreg.state.validators.image_rules import NAME_CHARS_MAX
from raftreg.state.validators.values import Invalid

# Copies that are checked between two looks at the clock. Each check reads up to 34 images.
_STEP_COPIES = 4


class StatusesBody(Body):
    """The images whose deletion status is requested."""

    images: Annotated[list[Any], Schema(items=ImageIds, minItems=1, maxItems=512)]
    """The images to look up, each by both number and UUID."""


class DataKeysBody(Body):
    """The data whose images are requested."""

    keys: Annotated[list[Any], Schema(items=ShortName, minItems=1, maxItems=512)]
    """The data keys to look up, as in the `key` of a location."""


class ConfirmationBody(Body):
    """A zone's confirmation that it has removed image data."""

    numbers: Annotated[list[Any], Schema(items=ImageNumber, minItems=1, maxItems=CONFIRMATIONS_MAX)]
    """The numbers of the deleted images whose data the zone has removed."""


class StandingsBody(Body):
    """The copies that a zone considers deleting."""

    copies: Annotated[list[Any], Schema(items="CopyReference", maxItems=CONFIRMATIONS_MAX)]
    """The copies to check, each identified by its image."""


class OfferBody(Body):
    """A zone's copy whose record was lost in a restore of the registry."""

    copy: Annotated[dict[str, Any], Schema(required=["image", "number", "home"])]
    """The copy to register. `image` is as in `import_image`, with the zone's own locations. `number`, `home` (the home
    zone), `listed_in`, `ownerless` and `backup_of` are as the zone last knew them. For a copy made under a rule,
    `replica` has `origin` and `keep_s`. `deleted` is true if the zone knows that the image was deleted.
    """


class Deletions(Handlers):
    """Handlers of the routes with which gateways decide whether image data may be removed, and report the outcome."""

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post(f"{wire.PREFIX}/images/fates", self.statuses),
            web.post(f"{wire.PREFIX}/images/by-data", self.by_data),
            web.post(f"{wire.PREFIX}/zones/{{zone}}/deletions", self.confirm),
            web.post(f"{wire.PREFIX}/zones/{{zone}}/standings", self.standings),
            web.post(f"{wire.PREFIX}/zones/{{zone}}/offers", self.offer),
        ]

    async def statuses(self, request: web.Request) -> web.Response:
        """Respond with the deletion status of each requested image, in order.

        The body is {"fates": [{"fate": "live", "deleted" or "unknown", ...}, ...]}.
        """
        context = self._context
        images = (await context.body(request, StatusesBody)).images
        if not 0 < len(images) <= context.limits.fates_max:
            raise errors.TooLarge(f"a request must list 1 to {context.limits.fates_max} images, not {len(images)}")
        refs = [_reference(image) for image in images]
        statuses = await paging.read_each(context, request, queries.deletion_statuses, refs)
        return context.respond(request, {"fates": statuses})

    async def by_data(self, request: web.Request) -> web.Response:
        """Respond with the image that owns each requested data key.

        The body is {"images": [{"number", "uuid", "zone", "placed_by"} or null, ...]}.
        """
        context = self._context
        keys = (await context.body(request, DataKeysBody)).keys
        if not 0 < len(keys) <= context.limits.fates_max:
            raise errors.TooLarge(f"a request must list 1 to {context.limits.fates_max} data keys, not {len(keys)}")
        if not all(isinstance(key, str) and 0 < len(key) <= NAME_CHARS_MAX for key in keys):
            raise errors.BadRequest(f"each data key must be a string of 1 to {NAME_CHARS_MAX} characters")
        owners = await paging.read_each(
            context, request, lambda view, step: [queries.image_with_data(view, key) for key in step], keys
        )
        return context.respond(request, {"images": owners})

    async def confirm(self, request: web.Request) -> web.Response:
        """Record that a zone has removed the data of deleted images. Safe to repeat.

        Responds with {"confirmed": the number of these images that still listed the zone as a holder}.
        """
        context = self._context
        zone = request.match_info["zone"]
        numbers = (await context.body(request, ConfirmationBody)).numbers
        if not 0 < len(numbers) <= CONFIRMATIONS_MAX:
            raise errors.TooLarge(f"a request must confirm 1 to {CONFIRMATIONS_MAX} deletions, not {len(numbers)}")
        command = {"op": "confirm_deletions", "zone": zone, "numbers": numbers}
        return await context.write(request, command)

    async def standings(self, request: web.Request) -> web.Response:
        """Respond with what the registry knows about each listed copy of an image, so that the zone can decide whether
        to delete it.

        The body is {"copies": a `CopyStanding` for each, in order, "epoch"}.
        """
        context = self._context
        zone = request.match_info["zone"][:NAME_CHARS_MAX]
        copies = (await context.body(request, StandingsBody)).copies
        try:
            check_copies(copies, "copies")
        except Invalid as invalid:
            raise errors.BadRequest(str(invalid)) from None
        standings = await paging.read_each(
            context, request, lambda view, step: [standing_of(view, zone, copy) for copy in step], copies, _STEP_COPIES
        )
        return context.respond(request, {"copies": standings, "epoch": context.epoch})

    async def offer(self, request: web.Request) -> web.Response:
        """Register a zone's copy again after a restore of the registry has lost its record. Safe to repeat.

        Responds with the image's {"number"}.
        """
        copy = (await self._context.body(request, OfferBody)).copy
        if named := copy.keys() & {"op", "zone", "actor", "key"}:
            raise errors.BadRequest(f"`copy` must not have the field {min(named)}")
        return await self._context.write(request, {"op": "offer_copy", "zone": request.match_info["zone"], **copy})


def _reference(image: Any) -> ImageRef:
    try:
        check_reference(image, "an image")
    except Invalid as invalid:
        raise errors.BadRequest(str(invalid)) from None
    if set(image) != {"number", "uuid"}:
        raise errors.BadRequest("name each image by both number and uuid")
    ref: ImageRef = image
    return ref
