"""Opens outgoing asyncio and aiohttp connections for the registry, the gateway and the client library.

Names go through `raftreg.wan.resolver`, and TLS never falls back to an unverified context.
"""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

from aiohttp.abc import AbstractResolver, ResolveResult

from raftreg.service.aiohttp_client_internals import ExtensibleConnector
from raftreg.wan.resolver import shared_resolver
from raftreg.wan.sockets import open_socket

Resolve = Callable[[str], Awaitable[Sequence[str]]]
_Protocol = TypeVar("_Protocol", bound=asyncio.BaseProtocol)
_Connection = TypeVar("_Connection")


async def connect(factory: Callable[[], _Protocol], host: str, port: int, tls: ssl.SSLContext) -> _Protocol:
    """Open a TLS connection, and return its protocol, which `factory` makes. Raises OSError."""
    loop = asyncio.get_running_loop()
    _, protocol = await _open(
        host, port, lambda sock: loop.create_connection(factory, sock=sock, ssl=tls, server_hostname=host)
    )
    return protocol


async def open_streams(
    host: str, port: int, tls: ssl.SSLContext | None
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a connection as `asyncio.open_connection` does. Raises OSError."""
    server_name = host if tls else None
    return await _open(
        host, port, lambda sock: asyncio.open_connection(sock=sock, ssl=tls, server_hostname=server_name)
    )


async def _open(host: str, port: int, set_up: Callable[[socket.socket], Awaitable[_Connection]]) -> _Connection:
    """Connect to the first address of `host` that accepts, and return what `set_up` makes of the socket.

    If the connection breaks during the handshake, the later addresses are tried. A TLS error is raised at once.
    """
    addresses = list(await shared_resolver().resolve(host))
    while True:
        preferred = addresses.pop(0)
        connected = await open_socket(preferred, port, addresses)
        try:
            return await set_up(connected)
        except OSError as error:
            if isinstance(error, ssl.SSLError) or not addresses:
                raise


class HttpConnector(ExtensibleConnector):
    """The connector for this project's aiohttp sessions, with its own DNS resolver and TLS context. `options` are
    passed to `aiohttp.TCPConnector`.

    HTTPS uses the context `tls`. Without one, the server needs a certificate for its host name from an authority of
    the system. `resolve` replaces the shared resolver.
    """

    def __init__(self, tls: ssl.SSLContext | None, *, resolve: Resolve | None = None, **options: Any) -> None:
        resolver = _AiohttpResolver(resolve or shared_resolver().resolve)
        super().__init__(tls, resolver=resolver, use_dns_cache=False, **options)


class _AiohttpResolver(AbstractResolver):
    """Adapts a function that resolves names to aiohttp's interface."""

    def __init__(self, resolve: Resolve) -> None:
        self._resolve = resolve

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=socket.AF_INET6 if ":" in address else socket.AF_INET,
                proto=socket.IPPROTO_TCP,
                flags=socket.AI_NUMERICHOST,
            )
            for address in await self._resolve(host)
        ]

    async def close(self) -> None:
        pass
