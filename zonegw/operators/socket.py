"""The operator socket: a Unix socket in the data directory, which only the gateway's user and root can open."""

import contextlib
import os
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

SOCKET = "control.sock"
_DESCRIPTORS = Path("/proc/self/fd")


def listen(directory: Path) -> socket.socket:
    """Create the operator socket in `directory`, and listen on it.

    It replaces a socket that a killed gateway left behind. The metadata store's lock guarantees that no other gateway
    uses it.
    """
    (directory / SOCKET).unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    try:
        with address_of(directory) as address:
            listener.bind(address)
        os.chmod(directory / SOCKET, 0o600)  # no client can connect before `listen`
        listener.listen()
    except BaseException:
        listener.close()
        raise
    return listener


@contextlib.contextmanager
def address_of(directory: Path) -> Iterator[str]:
    """Yield a path to the operator socket in `directory` that fits into a socket address, which has at most 108
    bytes.
    """
    plain = str(directory / SOCKET)
    if len(os.fsencode(plain)) < 100:
        yield plain
        return
    if not _DESCRIPTORS.is_dir():  # macOS
        with tempfile.TemporaryDirectory() as short:
            Path(short, "d").symlink_to(directory.resolve())
            yield f"{short}/d/{SOCKET}"
        return
    handle = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"{_DESCRIPTORS}/{handle}/{SOCKET}"
    finally:
        os.close(handle)
