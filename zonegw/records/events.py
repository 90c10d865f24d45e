"""Rows of the outbox, which keeps notifications until the broker has confirmed them."""

from typing import Any
from uuid import uuid4

import msgspec


class Event(msgspec.Struct):
    """One notification event.

    `awaits` is 0, or the queue position of a write whose client waits for the registry. The event is then held back for
    a while, because the registry may refuse that write.
    """

    type: str
    payload: Any
    at_us: int
    priority: str = "info"
    awaits: int = 0
    id: str = msgspec.field(default_factory=lambda: str(uuid4()))


class OutboxTotals(msgspec.Struct):
    added: int = 0
    waiting: int = 0
    size: int = 0
    dropped: int = 0
    dropped_us: int = 0
