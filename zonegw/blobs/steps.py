"""Steps: the short requests to the zone's leader by which a gateway begins and ends the transfer of image data.

The bytes stay at the gateway that has them. Every step is safe to repeat, so it can go to one leader after the other
(`zonegw.group.leader`). A single gateway is its own leader.
"""

from collections.abc import Callable, Coroutine, Mapping
from enum import Enum, auto
from typing import Any, ClassVar, Generic, Protocol, TypeVar

import msgspec

from zonegw.access.identity import Identity
from zonegw.database import zone_end
from zonegw.database.store import Store
from zonegw.errors import ZoneRetired

Result = TypeVar("Result")
Handler = TypeVar("Handler", bound=Callable[..., Any])

# How long a complete upload waits for a leader. Its client has sent data for minutes or hours, and won't retry.
FINISH_TIMEOUT_S = 300.0


class Step(msgspec.Struct, Generic[Result]):
    """The base class of a short, idempotent request to the zone's leader.

    Gateways of different releases exchange steps by their class names, so new fields must have defaults.
    """

    # How long to wait for a leader: enough for several elections under load.
    patience_s: ClassVar[float] = 10.0
    # Whether an unknown outcome must be reported to the client.
    changes_image: ClassVar[bool] = False

    def leader_timeout_s(self) -> float:
        return self.patience_s

    def new_client(self) -> Identity | None:
        """Return the client whose request begins with this step, so that the leader can refuse a revoked token."""
        return None


Handlers = Mapping[type[Step[Any]], Callable[[Any], Coroutine[Any, Any, Any]]]


class SendStep(Protocol):
    """A function that sends a step to the zone's leader, and returns its result.

    It raises the leader's refusal, Unavailable if there is no leader, or OutcomeUnknown.
    """

    async def __call__(self, step: Step[Result], /) -> Result: ...


class Part(Protocol):
    def handlers(self) -> Handlers: ...


class Steps:
    """Dispatches each step to its registered handler, which runs on the zone's database at the leader."""

    def __init__(self, store: Store, zone: str) -> None:
        self._store = store
        self._zone = zone
        self._handlers: Handlers = {}
        self.kinds: dict[str, type[Step[Any]]] = {}

    def add(self, *parts: Part) -> None:
        added = {kind: handler for part in parts for kind, handler in part.handlers().items()}
        self._handlers = {**self._handlers, **added}
        self.kinds = {kind.__name__: kind for kind in self._handlers}

    async def take(self, step: Step[Result], /) -> Result:
        """Execute the step, and return its result once its changes are durable."""
        return await self._store.writer(self._take, step)

    async def _take(self, step: Step[Result]) -> Result:
        if zone_end.is_retired(self._store.read()):
            raise ZoneRetired(self._zone)
        result: Result = await self._handlers[type(step)](step)
        await self._store.durable()
        return result


class Body(Enum):
    """The kind of request body that a route expects if its handler writes only through steps (`in_steps`)."""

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
    """Return the kind of request body that `handler` has declared with `in_steps`, or None without that decorator."""
    return getattr(handler, "body_in_steps", None)
