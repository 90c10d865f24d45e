"""Steps: the short requests to the zone's leader by which a gateway begins and ends the transfer of image data.

The bytes stay at the gateway that has them. Every step is safe to repeat, so it can go to one leader after the other
(`zonegw.group.leader`). A single gateway is its own leader.
"""

from collections.abc import Callable, Coroutine, Mapping
from enum import Enum, auto
from typing import Any, ClassVar, Generic, Protocol, TypeVar

import msgspec

from zonegw.database import zone_end
from zonegw.database.store import Store
from zonegw.errors import ZoneRetired

Result = TypeVar("Result")
Handler = TypeVar("Handler", bound=Callable[..., Any])

# How long complete data wait for a leader. Their client has sent them for minutes or hours, and won't again.
FINISH_PATIENCE_S = 300.0


class Step(msgspec.Struct, Generic[Result]):
    """Gateways of different releases exchange these by their class names: add fields with defaults only."""

    # How long a leader is waited for: some elections on a busy night.
    patience_s: ClassVar[float] = 10.0
    # Whether a client must be told if the outcome is unknown.
    changes_image: ClassVar[bool] = False

    def patience(self) -> float:
        return self.patience_s


Handlers = Mapping[type[Step[Any]], Callable[[Any], Coroutine[Any, Any, Any]]]


class Ask(Protocol):
    """Has the leader take a step. Raises its refusal, Unavailable without a leader, and OutcomeUnknown."""

    async def __call__(self, step: Step[Result], /) -> Result: ...


class Part(Protocol):
    def handlers(self) -> Handlers: ...


class Steps:
    """Takes steps on the zone's database."""

    def __init__(self, store: Store, zone: str) -> None:
        self._store = store
        self._zone = zone
        self._handlers: Handlers = {}
        self.kinds: dict[str, type[Step[Any]]] = {}

    def add(self, *parts: Part) -> None:
        self._handlers = {**self._handlers, **{kind: take for part in parts for kind, take in part.handlers().items()}}
        self.kinds = {kind.__name__: kind for kind in self._handlers}

    async def take(self, step: Step[Result], /) -> Result:
        """Returns when the step is durable."""
        return await self._store.writer(self._take, step)

    async def _take(self, step: Step[Result]) -> Result:
        if zone_end.is_retired(self._store.read()):
            raise ZoneRetired(self._zone)
        result: Result = await self._handlers[type(step)](step)
        await self._store.durable()
        return result


class Body(Enum):
    """The body of a request whose handler works `in_steps`."""

    DATA = auto()
    DATA_OR_NONE = auto()  # without data, the request is an ordinary write
    JSON = auto()


def in_steps(body: Body) -> Callable[[Handler], Handler]:
    """Declare that a handler of a route writes through steps only, so that any gateway of a group can run it."""

    def declare(handler: Handler) -> Handler:
        vars(handler)["body_in_steps"] = body
        return handler

    return declare


def declared_body(handler: object) -> Body | None:
    """None for a handler that doesn't work `in_steps`."""
    return getattr(handler, "body_in_steps", None)
