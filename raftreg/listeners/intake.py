"""Limits the time that parsing one caller's HTTP input takes in each loop iteration.

The parser runs in the event loop, and some input takes a thousand times longer than normal: a body can come in chunks
of one byte. So a caller's input is parsed for a short time in each iteration, and the rest in later iterations.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable

from aiohttp import web

from raftreg.listeners import gc_tuning
from raftreg.listeners.turns import Turns
from raftreg.service import aiohttp_internals

# Bytes parsed in one call: few at first, then more while time remains. At worst a kilobyte takes a millisecond.
_PIECE_MIN_BYTES = 1024
_PIECE_MAX_BYTES = 16 * 1024
_SAMPLE_STEPS = (101, 103, 107, 109, 113, 127, 131, 137, 139, 149, 151, 157, 163, 167, 173, 179)
# Bytes that a paused parser may have buffered without counting them in the body's `total_bytes`.
_PARSER_HOLDS_MAX_BYTES = 1 << 20
# Most requests without a body are shorter. Such input is parsed even if the caller's time budget is used up.
_REQUEST_BYTES = 1024
# A caller's time budget for parsing in one iteration. Beyond it, its connections take turns of this length.
_TURN_S = 0.001
# The turns of a caller in one iteration. Ordinary input needs a quarter of a turn, and refused bodies must not pile up.
_TURNS_AT_ONCE = 4
# Connections of all callers whose input one iteration takes. Their requests delay Raft's next tick by about 25 ms.
_INPUTS_OVERALL_MAX = 128

InputListener = Callable[["Intake", bytes], None]


class Parsing:
    """Tracks the time that each caller has spent on HTTP parsing in this loop iteration, and queues further input.

    An iteration takes input from `inputs_at_once` connections of a caller, or up to `alone_max` if it is the only
    caller. It also takes the first input of `new_at_once` new connections, so that it keeps up with accepting them.
    """

    def __init__(self, inputs_at_once: int, alone_max: int = 0, new_at_once: int = 1) -> None:
        self.turns = Turns(_TURNS_AT_ONCE, short=True)
        self.inputs = Turns(inputs_at_once, alone_max=alone_max, overall_max=_INPUTS_OVERALL_MAX)
        self.first_inputs = Turns(new_at_once, short=True, overall_max=2 * new_at_once)
        self.arrivals = 0
        self._used_s: dict[str, float] = {}

    @property
    def is_holding(self) -> bool:
        """Whether any input waits for its turn."""
        return self.inputs.is_holding or self.first_inputs.is_holding

    def add(self, caller: str, used_s: float) -> None:
        if not self._used_s:
            asyncio.get_running_loop().call_soon(self._used_s.clear)
        self._used_s[caller] = self._used_s.get(caller, 0) + used_s

    def is_over(self, caller: str) -> bool:
        return self._used_s.get(caller, 0) >= _TURN_S


class Intake(asyncio.Protocol):
    """A wrapper of aiohttp's server protocol that feeds it a connection's input within the caller's time budget.

    `caller` returns the name of the connection's caller, or its address until the caller is identified. `on_input` is
    called with this object and each piece of input, before that is parsed. `input_at` is the monotonic time of the
    latest input.
    """

    def __init__(
        self,
        protocol: web.RequestHandler,
        parsing: Parsing,
        caller: Callable[[], str],
        on_input: InputListener = lambda _intake, _data: None,
    ) -> None:
        self._protocol = protocol
        self._parsing = parsing
        self._caller = caller
        self._on_input = on_input
        self.transport: asyncio.Transport | None = None
        self._unparsed = b""
        self._working: asyncio.Task[None] | None = None
        self._turn: asyncio.Future[None] | None = None
        self.input_at = 0.0

    @property
    def holds_input(self) -> bool:
        """Whether input waits for its turn to be parsed."""
        return bool(self._unparsed)

    @property
    def has_request(self) -> bool:
        """Whether the handler of a request is running."""
        return aiohttp_internals.current_request(self._protocol) is not None

    @property
    def awaits_body(self) -> bool:
        """Whether the running request lacks a part of its body, and this end is ready to receive it."""
        request = aiohttp_internals.current_request(self._protocol)
        is_lacking = request is not None and not request.content.is_eof()
        return is_lacking and not aiohttp_internals.has_paused_reading(self._protocol)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # type: ignore[assignment]  # of a connection, which can be read
        self._protocol.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        gc_tuning.count_bytes(len(data))
        self._parsing.arrivals += 1
        inputs = self._parsing.inputs if self.input_at else self._parsing.first_inputs
        self.input_at = time.monotonic()
        self._on_input(self, data)
        self._unparsed += data
        if self._working is not None or self._turn is not None:
            self._pause()
        elif (turn := inputs.queue(self._caller())) is None:
            self._begin()
        else:
            self._turn = turn
            turn.add_done_callback(self._on_turn)
            # Don't pause for short request headers: hundreds can come at once, and a pause costs two system calls. But
            # a body must be parsed before the end of its connection is read.
            if len(data) > _REQUEST_BYTES or self.has_request:
                self._pause()

    def _begin(self) -> None:
        if len(self._unparsed) <= _REQUEST_BYTES:
            data = self._unparsed
            self._unparsed = b""
            self._protocol.data_received(data)
            aiohttp_internals.forget_frames(self._protocol)
        elif not self._parsing.is_over(self._caller()):
            self._parse()
        if self._unparsed:
            self._working = asyncio.get_running_loop().create_task(self._parse_rest())
            self._pause()

    def _on_turn(self, turn: asyncio.Future[None]) -> None:
        self._turn = None
        if turn.cancelled():
            return
        self._begin()
        if self._working is None:
            self._resume()

    def _pause(self) -> None:
        if self.transport is not None and not self.transport.is_closing():
            self.transport.pause_reading()

    def _parse(self) -> None:
        """Parse the buffered input for about `_TURN_S` at most, and charge the time to the caller."""
        # Not `thread_time`: reading it invites the kernel to preempt the loop while it holds the GIL.
        clock = time.perf_counter
        data = self._unparsed
        offset = 0
        piece = _PIECE_MIN_BYTES
        began = clock()
        used_s = 0.0
        if len(data) > _PIECE_MAX_BYTES and self._is_quick(data):
            piece = len(data)
        while offset < len(data) and used_s < _TURN_S:
            self._protocol.data_received(data[offset : offset + piece])
            offset += piece
            piece = min(4 * piece, _PIECE_MAX_BYTES)
            used_s = clock() - began
        aiohttp_internals.forget_frames(self._protocol)
        self._unparsed = data[offset:]
        self._parsing.add(self._caller(), used_s)

    def _is_quick(self, data: bytes) -> bool:
        """Return whether `data` is part of a request body that is cheap enough to parse in one call.

        Data within a Content-Length need no parsing. In a chunked body each chunk has two carriage returns, so the
        number of chunks is estimated from a sample, at random offsets that the sender can't predict.
        """
        if (request := aiohttp_internals.current_request(self._protocol)) is None or request.content.is_eof():
            return False
        if request.content_length:
            return request.content_length - request.content.total_bytes > len(data) + _PARSER_HOLDS_MAX_BYTES
        step = random.choice(_SAMPLE_STEPS)
        return data[random.randrange(step) :: step].count(b"\r") * step < _PIECE_MAX_BYTES // 3

    async def _parse_rest(self) -> None:
        """Parse the remaining input over several loop iterations, then resume reading from the socket."""
        while self._unparsed:
            await self._parsing.turns.begin(self._caller())
            self._parse()
        self._working = None
        self._resume()

    def _resume(self) -> None:
        """Resume reading from the socket, unless aiohttp has paused it for backpressure."""
        if self.transport is None or self.transport.is_closing():
            return
        if not aiohttp_internals.has_paused_reading(self._protocol):
            self.transport.resume_reading()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def eof_received(self) -> None:
        self._protocol.eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        self._unparsed = b""
        self.transport = None
        if self._turn is not None:
            self._turn.cancel()
        aiohttp_internals.cancel_unstarted_request(self._protocol)
        self._protocol.connection_lost(error)


def intake_of(request: web.BaseRequest) -> Intake | None:
    """Return the `Intake` of a request's connection; None if that is closed, or is not one of `Connections`."""
    transport = request.transport
    if transport is None or transport.is_closing():
        return None
    protocol = transport.get_protocol()
    return protocol if isinstance(protocol, Intake) else None
