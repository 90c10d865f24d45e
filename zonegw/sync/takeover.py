"""The registry requests for importing an existing Glance's images (`raftreg.state.images.imports`). They bypass the
queue.
"""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, Literal, NotRequired, TypedDict, cast, final

from raftreg.client.arguments import ImportOperation
from raftreg.client.client import Client
from raftreg.errors import OutcomeUnknown
from zonegw.records import Location, Refused

# Retries of a batch whose response timed out: a long import should outlast a stall of the registry.
_RETRIES = 2


class Step(TypedDict):
    """The registry's result for one image of an import operation.

    `differs` lists the fields in which a merged or existing image differs from the submitted record.
    """

    uuid: str
    number: int | None
    revision: int
    outcome: Literal["created", "updated", "unchanged", "merged", "exists", "withdrawn", "finished"]
    differs: list[str]


@final
class Done(TypedDict):
    ok: Step


Result = Done | Refused


class Unfinished(TypedDict):
    """An image whose import from Glance is not final yet, with its locations in this zone.

    `state` shows whether users have changed or deleted it since.
    """

    uuid: str
    number: int
    mark: str | None
    state: Literal["imported", "changed", "deleted"]
    locations: list[Location]
    exported: NotRequired[bool]


class Takeover:
    """The client for importing an existing Glance's images into the registry.

    Each write can be repeated safely, and returns one result per item. Each call may raise RegistryAway or
    RegistryRefused.
    """

    def __init__(self, client: Client, zone: str, translated: Callable[[], AbstractContextManager[None]]) -> None:
        self._client = client
        self._zone = zone
        self._translated = translated

    async def put(self, items: Iterable[Mapping[str, Any]], *, dry_run: bool = False) -> list[Result]:
        """Import images into the registry, which creates, updates or merges them.

        An item is {"image": the record, "mark": a digest of the record}.
        """
        return await self._send("import_image", items, dry_run=dry_run)

    async def withdraw(self, uuids: Iterable[str], *, force: bool = False) -> list[Result]:
        """Undo imports; with `force` also those of images that users have changed or deleted. No data are deleted."""
        return await self._send("withdraw_import", ({"uuid": uuid.lower(), "force": force} for uuid in uuids))

    async def finish(self, items: Iterable[Mapping[str, Any]]) -> list[Result]:
        """Make imports final, so that the zone owns the data which it has so far borrowed from Glance.

        An item is {"uuid": the image, "keys": {key as borrowed data: key as owned data}}.
        """
        return await self._send("finish_import", ({**item, "uuid": item["uuid"].lower()} for item in items))

    async def unfinished(self, after: str | None = None) -> AsyncIterator[Unfinished]:
        """Yield this zone's imports that are neither finished nor withdrawn, ordered by UUID."""
        with self._translated():
            async for imported in self._client.unfinished_imports(self._zone, after):
                yield imported

    async def _send(self, op: str, items: Iterable[Mapping[str, Any]], *, dry_run: bool = False) -> list[Result]:
        operations = [cast(ImportOperation, {**item, "op": op}) for item in items]
        send = partial(self._client.import_batch, self._zone, operations, dry_run=dry_run)
        with self._translated():
            for _ in range(_RETRIES):
                with suppress(OutcomeUnknown):
                    return cast("list[Result]", await send())
            return cast("list[Result]", await send())
