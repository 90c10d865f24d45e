"""Web download: fetches a URL for a tenant without giving the tenant access to the internal network.

Each redirect is checked like the first URL. Names are resolved here, all addresses of a name must be allowed, and the
connection uses the checked addresses; its peer address is checked again. No token, header or cookie of the client's
request is sent.
"""

import asyncio
import ipaddress
import socket
from collections.abc import AsyncGenerator
from concurrent.futures import Future
from contextlib import aclosing
from threading import BoundedSemaphore, Thread
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from yarl import URL

from raftreg.listeners.pace import incoming
from zonegw.config.imports import WebRules
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, BodyTooLarge, DataUnavailable

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
DEFAULT_PORTS = {"http": 80, "https": 443}
REDIRECTS = (301, 302, 303, 307, 308)
# Threads that wait for name servers.
LOOKUPS_MAX = 64
_lookups = BoundedSemaphore(LOOKUPS_MAX)
# Well-known prefix of NAT64: the last 32 bits are an IPv4 address.
NAT64 = ipaddress.IPv6Network("64:ff9b::/96")


def is_internal(address: Address) -> bool:
    """Whether an address is not public. An IPv6 address that contains an IPv4 address counts as that."""
    if isinstance(address, ipaddress.IPv6Address):
        inner = _embedded(address)
        if inner is not None:
            return is_internal(inner)
        if address.is_site_local:
            return True
    return not address.is_global or address.is_multicast or address.is_reserved or address.is_unspecified


def _embedded(address: ipaddress.IPv6Address) -> ipaddress.IPv4Address | None:
    if address.ipv4_mapped is not None:
        return address.ipv4_mapped
    if address in NAT64:
        return ipaddress.IPv4Address(int(address) & 0xFFFFFFFF)
    return address.sixtofour or (address.teredo[1] if address.teredo else None)


class WebDownload:
    """Reads URLs within `rules`."""

    def __init__(self, rules: WebRules, limits: Limits) -> None:
        self._rules = rules
        self._limits = limits

    def check(self, uri: str) -> URL:
        """The parsed URL. Raises BadRequest if it is not allowed."""
        try:
            # A signed URL is valid only as it was given.
            url = URL(uri, encoded=uri.isascii() and uri.isprintable() and " " not in uri)
            host, port = url.host, url.port
        except (ValueError, IndexError):  # yarl raises the latter for some brackets
            raise BadRequest(f"{uri!r:.200} is no URL") from None
        if not uri.isprintable():  # it gets into the log
            raise BadRequest("a URL has no control characters")
        if len(uri) > self._limits.web_uri_max_chars:
            raise BadRequest(f"a URL has at most {self._limits.web_uri_max_chars} characters")
        if not host or url.scheme not in DEFAULT_PORTS:
            raise BadRequest("web-download takes an absolute http or https URL")
        if url.user is not None or url.password is not None:
            raise BadRequest("web-download takes no user or password in the URL: they would be stored and shown")
        self._check_lists(url.scheme, (host, url.raw_host or host), port or DEFAULT_PORTS[url.scheme])
        self._check_literal(host)
        return url

    def _check_lists(self, scheme: str, spellings: tuple[str, str], port: int) -> None:
        """The lists may have an international host name in either of its `spellings`, Unicode and ASCII."""
        rules = self._rules
        names = [name.lower().rstrip(".") for name in spellings]
        host = next((name for name in names if name in rules.disallowed_hosts), None)
        host = host or next((name for name in names if name in rules.allowed_hosts), names[0])
        for what, value, allowed, disallowed in (
            ("scheme", scheme, rules.allowed_schemes, rules.disallowed_schemes),
            ("host", host, rules.allowed_hosts, rules.disallowed_hosts),
            ("port", port, rules.allowed_ports, rules.disallowed_ports),
        ):
            if (allowed and value not in allowed) or value in disallowed:
                raise BadRequest(f"URI for web-download does not pass filtering: the {what} {value} is not allowed")

    def _check_literal(self, host: str) -> None:
        try:
            address = ipaddress.ip_address(host)
        except ValueError:
            return
        self.check_address(address)

    def check_address(self, address: Address) -> None:
        """Raises BadRequest for an internal address that `allow_internal` does not contain. The message does not name
        the address, because that would reveal internal names to tenants."""
        if is_internal(address) and not any(address in network for network in self._rules.allow_internal):
            raise BadRequest("URI for web-download does not pass filtering: the host has an internal address")

    async def read(self, uri: str) -> AsyncGenerator[bytes]:
        """The data of a URL. Raises BadRequest if it is not allowed, DataUnavailable if the server fails,
        BodyTooLarge."""
        deadline = asyncio.get_running_loop().time() + self._limits.web_download_max_s
        try:
            async with self._session() as session:
                async with asyncio.timeout_at(deadline):
                    response = await self._follow(session, self.check(uri))
                async with response:
                    self._check_announced(response)
                    idle_s, rate = self._limits.web_idle_max_s, self._limits.transfer_bytes_per_s_min
                    async with aclosing(incoming(response.content.readany, idle_s, rate)) as pieces:
                        while piece := await _next(pieces, deadline):
                            yield piece
        except TimeoutError as error:
            raise DataUnavailable(f"{uri} took too long") from error
        except (aiohttp.ClientError, OSError) as error:
            raise DataUnavailable(f"{uri} can't be fetched: {_short(error)}") from error

    def _session(self) -> aiohttp.ClientSession:
        idle = self._limits.web_idle_max_s
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(resolver=_CheckedResolver(self), use_dns_cache=False, force_close=True),
            timeout=aiohttp.ClientTimeout(total=None, connect=idle, sock_connect=idle, sock_read=idle),
            cookie_jar=aiohttp.DummyCookieJar(), auto_decompress=False, trust_env=False,
            headers={"Accept-Encoding": "identity", "User-Agent": "zonegw"},
        )  # fmt: skip

    async def _follow(self, session: aiohttp.ClientSession, url: URL) -> aiohttp.ClientResponse:
        for _ in range(self._limits.web_redirects_max + 1):
            response = await session.get(url, allow_redirects=False)
            self._check_peer(response)
            if response.status == 200:
                return response
            target = response.headers.get("Location")
            response.close()
            if response.status not in REDIRECTS or not target:
                raise DataUnavailable(f"{url} answered {response.status}")
            url = self.check(_joined(url, target))
        raise DataUnavailable(f"{url} redirects more than {self._limits.web_redirects_max} times")

    def _check_peer(self, response: aiohttp.ClientResponse) -> None:
        """Check the peer's address again. After a short response the connection may be closed already."""
        transport = response.connection.transport if response.connection else None
        peer = transport.get_extra_info("peername") if transport else None
        if peer is not None:
            self.check_address(ipaddress.ip_address(peer[0]))

    def _check_announced(self, response: aiohttp.ClientResponse) -> None:
        if (response.content_length or 0) > self._limits.image_max_bytes:
            raise BodyTooLarge(
                f"an image has at most {self._limits.image_max_bytes} bytes here (limits.image_max_bytes)"
            )


class _CheckedResolver(AbstractResolver):
    """Resolves a name. If one of its addresses is not allowed, all are refused."""

    def __init__(self, web: WebDownload) -> None:
        self._web = web

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        results, found = [], await _looked_up(host, port, family)
        for kind, _, protocol, _, place in found:
            address = str(place[0])
            self._web.check_address(ipaddress.ip_address(address))
            results.append(
                ResolveResult(
                    hostname=host, host=address, port=port, family=kind, proto=protocol, flags=socket.AI_NUMERICHOST
                )
            )
        return results

    async def close(self) -> None:
        pass


async def _looked_up(host: str, port: int, family: socket.AddressFamily) -> list[Any]:
    """`getaddrinfo` in a thread of its own. The event loop has few for lookups, which Keystone's name needs too, and a
    name server that never answers keeps one for many seconds."""
    if not _lookups.acquire(blocking=False):
        raise DataUnavailable("too many names are being looked up for imports: try again")
    found: Future[list[Any]] = Future()
    found.set_running_or_notify_cancel()

    def look_up() -> None:
        try:
            found.set_result(socket.getaddrinfo(host, port, family, socket.SOCK_STREAM))
        except Exception as error:
            found.set_exception(error)
        finally:
            _lookups.release()

    try:
        Thread(target=look_up, name="lookup for an import", daemon=True).start()
    except RuntimeError:  # the system has no more threads
        _lookups.release()
        raise
    return await asyncio.wrap_future(found)


def _joined(url: URL, target: str) -> str:
    try:
        return str(url.join(URL(target, encoded=target.isascii() and target.isprintable())))
    except (ValueError, IndexError):
        raise DataUnavailable(f"{url} redirects to an invalid URL") from None


async def _next(pieces: AsyncGenerator[bytes], deadline: float) -> bytes:
    """The next piece, or an empty one after the last. The limit is not for what the caller does between two."""
    async with asyncio.timeout_at(deadline):
        return await anext(pieces, b"")


def _short(error: BaseException) -> str:
    return str(error)[:200] or type(error).__name__
