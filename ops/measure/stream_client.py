"""A client with minimal CPU use: it sends known bytes with sendfile, and compares received ones."""

from __future__ import annotations

import hashlib
import http.client
import json
import os
import socket
import time
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from chaos.cluster.ports import split
from ops.measure.connections import http_request

MIB = 1 << 20
# The period: long enough to prevent compression and caching, short enough for memory.
_PERIOD_MIB = 64
_TIMEOUT_S = 600.0
_HEAD_MAX = 65_536


class KnownBytes:
    """An endless sequence of pseudo-random bytes. Its period is stored in a file."""

    def __init__(self, directory: Path, period_mib: int = _PERIOD_MIB) -> None:
        self.period_mib = period_mib
        self._period = [os.urandom(MIB) for _ in range(period_mib)]
        self.path = directory / "known-bytes"
        with self.path.open("wb", buffering=0) as file:
            file.writelines(self._period)
            os.fsync(file.fileno())  # not during a measurement

    def chunks(self, mib: int) -> Iterator[bytes]:
        return (self._period[number % self.period_mib] for number in range(mib))

    def sha512(self, mib: int) -> str:
        digest = hashlib.sha512()
        for chunk in self.chunks(mib):
            digest.update(chunk)
        return digest.hexdigest()


@dataclass(frozen=True)
class Server:
    """A client of one server without TLS. All methods block, and raise RuntimeError or OSError for a wrong response."""

    url: str
    headers: Mapping[str, str] = field(default_factory=dict)

    def request(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        headers = {**self.headers, "Content-Type": "application/json"}
        request = urllib.request.Request(self.url + path, data, headers, method=method)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=_TIMEOUT_S) as response:
            return json.loads(response.read() or "{}")

    def create(self) -> str:
        """Create an image without data, and return its path."""
        return str(self.request("POST", "/v2/images", {"disk_format": "raw", "container_format": "bare"})["self"])

    def check(self, image: str, known: KnownBytes, mib: int) -> None:
        """Raise RuntimeError unless the image is active, with the digest of the first `mib` MiB of `known`."""
        shown = self.request("GET", image)
        if shown["status"] != "active" or shown["os_hash_value"] != known.sha512(mib):
            raise RuntimeError(f"the image is not what was uploaded: {shown}")

    def upload(self, path: str, known: KnownBytes, mib: int) -> float:
        """PUT `mib` MiB, and return the seconds until the response."""
        headers = {**self.headers, "Content-Type": "application/octet-stream", "Content-Length": str(mib * MIB)}
        with self._connect() as connection, known.path.open("rb") as file:
            began = time.monotonic()
            connection.sendall(http_request("PUT", path, headers))
            for first in range(0, mib, known.period_mib):
                connection.sendfile(file, 0, min(known.period_mib, mib - first) * MIB)
            with http.client.HTTPResponse(connection, method="PUT") as response:
                response.begin()
                if response.status >= 300:
                    raise RuntimeError(f"PUT {path}: {response.status} {response.read(200)!r}")
            return time.monotonic() - began

    def download(self, path: str, known: KnownBytes, mib: int) -> float:
        """GET `mib` MiB, compare them with `known`, and return the seconds."""
        with self._connect() as connection:
            began = time.monotonic()
            connection.sendall(http_request("GET", path, self.headers))
            received = bytearray(MIB)
            filled = _read_headers(connection, received)
            for chunk in known.chunks(mib):
                _fill(connection, memoryview(received)[filled:])
                if received != chunk:
                    raise RuntimeError(f"GET {path}: other bytes came than were sent")
                filled = 0
            return time.monotonic() - began

    def _connect(self) -> socket.socket:
        return socket.create_connection(split(self.url.removeprefix("http://")), timeout=_TIMEOUT_S)


def _read_headers(connection: socket.socket, received: bytearray) -> int:
    """Read the response's head. Put the body's bytes that came with it into `received`, and return their number."""
    head = b""
    while b"\r\n\r\n" not in head and len(head) < _HEAD_MAX and (piece := connection.recv(4096)):
        head += piece
    if not head.startswith(b"HTTP/1.1 200 "):
        raise RuntimeError(f"the answer begins with {head[:200]!r}")
    body = head.partition(b"\r\n\r\n")[2]
    received[: len(body)] = body
    return len(body)


def _fill(connection: socket.socket, view: memoryview) -> None:
    while view:
        size = connection.recv_into(view)
        if not size:
            raise RuntimeError("the body ended early")
        view = view[size:]
