"""Opens TCP connections that a silent address or a lost packet doesn't delay.

A filtered address gives no response, so a host's addresses are tried side by side (Happy Eyeballs, RFC 8305). And the
kernel repeats a lost SYN only after 1, 3 and 7 s, while a cluster without links has no leader. So new attempts start
more often than that.
"""

import asyncio
import socket
from collections.abc import Sequence

from aiohappyeyeballs import AddrInfoType, start_connection

# A fraction of an election timeout. An attempt costs one packet for each address.
SPARE_EVERY_S = 0.2


async def open_socket(address: str, port: int, alternatives: Sequence[str] = ()) -> socket.socket:
    """Return a non-blocking socket that is connected to the IP address `address`, or to one of the host's
    `alternatives` if that accepts sooner. Raises OSError; the caller sets a timeout.

    The first attempt keeps running, since the round trip may simply be long. In parallel, a second attempt is restarted
    every `SPARE_EVERY_S`.
    """
    targets = [_target(one, port) for one in (address, *alternatives)]
    attempts = [asyncio.create_task(_connect(targets))]
    try:
        while True:
            done, _ = await asyncio.wait(attempts, timeout=SPARE_EVERY_S, return_when=asyncio.FIRST_COMPLETED)
            if done:
                return attempts.pop(attempts.index(done.pop())).result()
            if len(attempts) > 1:
                _abandon(attempts.pop())
            attempts.append(asyncio.create_task(_connect(targets)))
    finally:
        for attempt in attempts:
            _abandon(attempt)


def _target(address: str, port: int) -> AddrInfoType:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return family, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (address, port)


async def _connect(targets: Sequence[AddrInfoType]) -> socket.socket:
    """Connect to the first of `targets` that accepts. If none does, raise the error of the preferred one."""
    stagger_s = SPARE_EVERY_S / len(targets)  # an attempt reaches the last address before it is restarted
    try:
        return await start_connection(targets, happy_eyeballs_delay=stagger_s)
    except OSError as error:
        if error.errno is not None or len(targets) == 1:
            raise
    # The library merges different errors into one without a number. But a voter must know if its peer has refused.
    return await start_connection(targets[:1])


def _abandon(attempt: asyncio.Task[socket.socket]) -> None:
    if not attempt.done():
        attempt.cancel()
    elif not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()
