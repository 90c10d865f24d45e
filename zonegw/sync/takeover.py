"""What the takeover of a Glance asks of the registry (`raftreg.state.imports`). Nothing of it is queued."""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, Literal, NotRequired, TypedDict, cast, final

from raftreg.client.client import Client
from raftreg.errors import OutcomeUnknown
from zonegw.records import Location, Refused

# Of a batch whose answer did not come in time: a long import should outlast a stall of the registry.
_REPETITIONS = 2


class Step(TypedDict):
    """`differs` names what a merged or existing image has otherwise than the record."""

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
    """An imported image with its locations in this zone. `state` says what users have done with it since."""

    uuid: str
    number: int
    mark: str | None
    state: Literal["imported", "changed", "deleted"]
    locations: list[Location]
    exported: NotRequired[bool]


class Takeover:
    """Each call can be repeated, and returns one result for each item. All raise RegistryAway, RegistryRefused."""

    def __init__(self, client: Client, zone: str, translated: Callable[[], AbstractContextManager[None]]) -> None:
        self._client = client
        self._zone = zone
        self._translated = translated

    async def put(self, items: Iterable[Mapping[str, Any]], *, dry_run: bool = False) -> list[Result]:
        """Create, update or merge images. An item is {"image": record, "mark": a digest of it}."""
        return await self._send("import_image", items, dry_run=dry_run)

    async def withdraw(self, uuids: Iterable[str], *, force: bool = False) -> list[Result]:
        """Undo imports; with `force` also those of images that users have changed or deleted. No data are deleted."""
        return await self._send("withdraw_import", ({"uuid": uuid.lower(), "force": force} for uuid in uuids))

    async def finish(self, items: Iterable[Mapping[str, Any]]) -> list[Result]:
        """Make imports final. An item is {"uuid", "keys": {key of borrowed data: their key as owned data}}."""
        return await self._send("finish_import", ({**item, "uuid": item["uuid"].lower()} for item in items))

    async def unfinished(self, after: str | None = None) -> AsyncIterator[Unfinished]:
        """The imports of this zone that are neither finished nor withdrawn, by UUID."""
        with self._translated():
            async for one in self._client.unfinished_imports(self._zone, after):
                yield cast("Unfinished", one)

    async def _send(self, op: str, items: Iterable[Mapping[str, Any]], *, dry_run: bool = False) -> list[Result]:
        operations = [{**item, "op": op} for item in items]
        send = partial(self._client.import_batch, self._zone, operations, dry_run=dry_run)
        with self._translated():
            for _ in range(_REPETITIONS):
                with suppress(OutcomeUnknown):
                    return cast("list[Result]", await send())
            return cast("list[Result]", await send())
