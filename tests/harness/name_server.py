"""DNS records for one test. The system's resolver gets them from the name server of `tests.harness.network`."""

import socket
import struct
import threading
from contextlib import contextmanager
from functools import partial

import pytest

from tests.harness import needs, network

SERVER_FAILURE = 2
NO_SUCH_NAME = 3
_HEADER_BYTES = 12
_TYPE_A = b"\0\1"


class NameServer:
    """Sets the DNS responses for a test's host names, and can delay them."""

    def __init__(self):
        self._lock = threading.Lock()
        self._records = {}
        self._held = {}

    def set(self, name, *addresses, error=0):
        """Respond with these IPv4 addresses or this error code, also to the queries that are held."""
        network.served_names[name] = partial(self._serve, name)
        with self._lock:
            self._records[name] = addresses, error
            held = self._held.pop(name, [])
        for query, reply in held:
            self._serve(name, query, reply)

    def hold(self, name):
        """Leave queries without a response until the next `set`."""
        self._held.setdefault(name, [])
        network.served_names[name] = partial(self._serve, name)

    def release_all(self):
        """Resolve all held names to 127.0.0.1."""
        for name in list(self._held):
            self.set(name, "127.0.0.1")

    def _serve(self, name, query, reply):
        with self._lock:
            if name in self._held:
                self._held[name].append((query, reply))
            else:
                reply(_response(query, *self._records[name]))


def _response(query, addresses, error):
    """Encode a response as in RFC 1035, section 4.1."""
    question = query[_HEADER_BYTES : query.index(0, _HEADER_BYTES) + 5]
    if question[-4:-2] != _TYPE_A:
        addresses = ()
    header = query[:2] + struct.pack("!5H", 0x8180 | error, 1, len(addresses), 0, 0)
    records = (struct.pack("!3HIH4s", 0xC00C, 1, 1, 0, 4, socket.inet_aton(address)) for address in addresses)
    return header + question + b"".join(records)


@contextmanager
def name_server():
    """Yield a `NameServer`, or skip the test if there is no network namespace.

    The names stay known after the block, since a lookup may outlive its test.
    """
    assert needs.is_declared("root"), 'mark the test with needs("root"): `make test` must pass without root'
    if not network.is_isolated():
        pytest.skip(network.NO_NAMESPACE)
    server = NameServer()
    try:
        yield server
    finally:
        server.release_all()
