"""Opens TCP connections with frequent new attempts, so that they succeed soon after a network outage ends.

The kernel repeats a lost SYN after 1, 3 and 7 s, and a cluster without links has no leader for that long.
"""

import asyncio
import socket

# A fraction of an election timeout. An attempt costs one packet.
SPARE_EVERY_S = 0.2


async def open_socket(address: str, port: int) -> socket.socket:
    """Return a non-blocking socket that is connected to an IP address. Raises OSError; the caller sets a timeout.

    The first attempt keeps running, since the round trip may simply be long. In parallel, a second attempt is restarted
    every `SPARE_EVERY_S`.
    """
    attempts = [asyncio.create_task(_connect(address, port))]
    try:
        while True:
            done, _ = await asyncio.wait(attempts, timeout=SPARE_EVERY_S, return_when=asyncio.FIRST_COMPLETED)
            if done:
                return attempts.pop(attempts.index(done.pop())).result()
            if len(attempts) > 1:
                _abandon(attempts.pop())
            attempts.append(asyncio.create_task(_connect(address, port)))
    finally:
        for attempt in attempts:
            _abandon(attempt)


async def _connect(address: str, port: int) -> socket.socket:
    connection = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, proto=socket.IPPROTO_TCP)
    try:
        connection.setblocking(False)
        await asyncio.get_running_loop().sock_connect(connection, (address, port))
    except BaseException:
        connection.close()
        raise
    return connection


def _abandon(attempt: asyncio.Task[socket.socket]) -> None:
    if not attempt.done():
        attempt.cancel()
    elif not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()
