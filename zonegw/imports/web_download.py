"""Web download: fetches a URL for a tenant without giving the tenant access to the internal network.

Each redirect is checked like the first URL. Names are resolved here, all addresses of a name must be allowed, and the
connection uses the checked addresses; its peer address is checked again. No token, header or cookie of the client's
request is sent. An HTTP proxy is given the checked address too, and a name only if the operator has listed it.

A response with neither a length nor chunks ends with its connection. It counts as complete only if the server ends TLS
properly, or, without TLS, if a second request finds the same size.
"""

import asyncio
import ipaddress
import re
import socket
import ssl
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import aiohttp
from aiohttp.connector import Connection
from yarl import URL

from raftreg.credentials.validity import DatedConnection
from raftreg.listeners.event_loop import DeferredClose, deliver_before_close
from raftreg.listeners.pace import incoming
from raftreg.wan.outgoing import HttpConnector
from raftreg.wan.resolver import Resolver, TooManyLookups
from zonegw.config.imports import WebRules
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, BodyTooLarge, DataUnavailable
from zonegw.http_client.external import create_tls_context, proxy_for

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
DEFAULT_PORTS = {"http": 80, "https": 443}
REDIRECTS = (301, 302, 303, 307, 308)
# Threads that wait for name servers.
LOOKUPS_MAX = 64
# Tenants choose these names, so they stay out of the shared resolver and the status. No flag hides the addresses of a
# family that this machine lacks: a proxy may reach them.
_resolver = Resolver(names_max=LOOKUPS_MAX, serves_stale=False, flags=0)
# Well-known prefix of NAT64: the last 32 bits are an IPv4 address.
NAT64 = ipaddress.IPv6Network("64:ff9b::/96")
_MAY_BE_TRUNCATED = "the data may be incomplete; try again, or use a server that sends Content-Length"


def is_internal(address: Address) -> bool:
    """Return whether an address is not public. An IPv6 address that embeds an IPv4 address is judged by the latter."""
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
    """Downloads tenants' URLs, restricted to the schemes, hosts, ports and addresses that `rules` allow."""

    def __init__(self, rules: WebRules, limits: Limits) -> None:
        self._rules = rules
        self._limits = limits
        self._tls: ssl.SSLContext | None = None
        self._loading = asyncio.Lock()

    def check(self, uri: str) -> URL:
        """Parse a URL, check that the rules allow downloading it, and return it. Raises BadRequest."""
        try:
            # A signed URL is valid only as it was given.
            url = URL(uri, encoded=uri.isascii() and uri.isprintable() and " " not in uri)
            host, port = url.host, url.port
        except (ValueError, IndexError):  # yarl raises the latter for some brackets
            raise BadRequest(f"{uri!r:.200} is not a valid URL") from None
        if not uri.isprintable():  # it gets into the log
            raise BadRequest("the URL must not contain control characters")
        if len(uri) > self._limits.web_uri_max_chars:
            raise BadRequest(f"the URL can have at most {self._limits.web_uri_max_chars} characters")
        if not host or url.scheme not in DEFAULT_PORTS:
            raise BadRequest("web-download takes an absolute http or https URL")
        if url.user is not None or url.password is not None:
            raise BadRequest("web-download takes no user or password in the URL: they would be stored and shown")
        self._check_lists(url.scheme, (host, url.raw_host or host), port or DEFAULT_PORTS[url.scheme])
        self._check_literal(host)
        return url

    def _check_lists(self, scheme: str, spellings: tuple[str, str], port: int) -> None:
        """Check scheme, host and port against the lists of allowed and disallowed values. Raises BadRequest.

        The lists may have an international host name in either of its `spellings`, Unicode and ASCII.
        """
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
        """Raise BadRequest if the address is internal and not in `allow_internal`.

        The message omits the address, so that tenants can't use it to resolve internal names.
        """
        if is_internal(address) and not any(address in network for network in self._rules.allow_internal):
            raise BadRequest("URI for web-download does not pass filtering: the host has an internal address")

    async def read(self, uri: str) -> AsyncGenerator[bytes]:
        """Download a URL, and yield its data.

        Raises BadRequest if the URL is not allowed, BodyTooLarge, or DataUnavailable if the server fails or sends empty
        or incomplete data.
        """
        deadline = asyncio.get_running_loop().time() + self._limits.web_download_max_s
        size = 0
        try:
            async with self._get(self.check(uri), deadline) as download:
                self._check_announced(download.response)
                _check_coding(download)
                async with aclosing(self._body(download, deadline)) as pieces:
                    async for piece in pieces:
                        size += len(piece)
                        yield piece
            if not size:
                raise DataUnavailable(f"{uri} responded without any data: check the URL")
            if download.ends_with_connection and download.url.scheme == "http":
                await self._confirm(download.url, size, deadline)
        except TimeoutError as error:
            raise DataUnavailable(f"the download of {uri} took too long") from error
        # The text of these two has the proxy's address and password.
        except aiohttp.ClientHttpProxyError as error:
            raise DataUnavailable(
                f"{uri} can't be fetched: this zone's HTTP proxy responded with {error.status}"
            ) from None
        except aiohttp.ClientProxyConnectionError as error:
            raise DataUnavailable(f"{uri} can't be fetched: this zone's HTTP proxy is down", cause=error) from None
        except (aiohttp.ClientError, OSError) as error:
            raise DataUnavailable(f"{uri} can't be fetched: {_short(error)}") from error

    async def _body(self, download: "_Download", deadline: float) -> AsyncGenerator[bytes]:
        idle_s = self._limits.web_idle_max_s
        rate = self._limits.transfer_bytes_per_s_min
        async with aclosing(incoming(download.response.content.readany, idle_s, rate)) as pieces:
            while piece := await _next(pieces, deadline):
                yield piece
        if download.ends_with_connection and not download.has_ended_properly:
            raise DataUnavailable(f"{download.url} closed the connection unexpectedly: {_MAY_BE_TRUNCATED}")

    async def _confirm(self, url: URL, size: int, deadline: float) -> None:
        """Confirm with a second request that the URL has exactly `size` bytes. Raises DataUnavailable.

        A server that doesn't support ranges sends all the data again.
        """
        async with self._get(url, deadline, start=size) as download:
            if download.response.status == 416:
                return
            length = download.response.content_length or 0
            if download.response.status == 200 and not length:
                async with aclosing(self._body(download, deadline)) as pieces:
                    while length <= size and (piece := await anext(pieces, b"")):
                        length += len(piece)
            if (download.response.status, length) != (200, size):
                raise DataUnavailable(f"{url} did not confirm that it has only {size} bytes: {_MAY_BE_TRUNCATED}")

    @asynccontextmanager
    async def _get(self, url: URL, deadline: float, start: int = 0) -> AsyncIterator["_Download"]:
        """GET the URL, follow and check its redirects, and yield the final response.

        With `start`, the bytes from that offset on are requested, and any status is accepted. Otherwise it must be 200.
        """
        headers = {"Range": f"bytes={start}-"} if start else {}
        for _ in range(self._limits.web_redirects_max + 1):
            proxy = proxy_for(url)
            tls = await self._context() if url.scheme == "https" else None
            # With a proxy, the connector resolves only the proxy's name, which the operator has chosen.
            connector = _Connector(tls, resolve=None if proxy else self._checked_addresses, force_close=True)
            async with self._session(connector) as session:
                async with asyncio.timeout_at(deadline):
                    if proxy is None:
                        response = await session.get(url, headers=headers, allow_redirects=False)
                        self._check_peer(response)
                    else:
                        response = await self._get_by_proxy(session, url, headers, proxy)
                async with response:
                    target = response.headers.get("Location") if response.status in REDIRECTS else None
                    if not target:
                        if response.status != 200 and not start:
                            raise DataUnavailable(f"{url} responded with {response.status}")
                        yield _Download(url, response, connector.ending)
                        return
            url = self.check(_joined(url, target))
        raise DataUnavailable(f"{url} redirects more than {self._limits.web_redirects_max} times")

    async def _context(self) -> ssl.SSLContext:
        async with self._loading:
            if self._tls is None:
                self._tls = await asyncio.to_thread(create_tls_context, None)
                self._tls.sslobject_class = _Tls
            return self._tls

    def _session(self, connector: HttpConnector) -> aiohttp.ClientSession:
        idle = self._limits.web_idle_max_s
        return aiohttp.ClientSession(
            connector=connector,
            timeout=aiohttp.ClientTimeout(total=None, connect=idle, sock_connect=idle, sock_read=idle),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            trust_env=False,
            headers={"Accept-Encoding": "identity", "User-Agent": "zonegw"},
        )

    async def _get_by_proxy(
        self, session: aiohttp.ClientSession, url: URL, headers: dict[str, str], proxy: URL
    ) -> aiohttp.ClientResponse:
        get = partial(
            session.get,
            headers=headers | {"Host": url.host_port_subcomponent or ""},
            proxy=proxy,
            server_hostname=url.raw_host if url.scheme == "https" else None,
            allow_redirects=False,
        )
        *others, last = await self._urls_for_proxy(url)
        for target in others:
            with suppress(aiohttp.ClientHttpProxyError):
                return await get(target)
        return await get(last)

    async def _urls_for_proxy(self, url: URL) -> list[URL]:
        """Return the URLs to request from the HTTP proxy, one for each checked address of the host.

        Given a name, the proxy would resolve it again and could get an internal address. So only a host in
        `allowed_hosts` keeps its name.
        """
        host = url.raw_host or ""
        if any(name.lower().rstrip(".") in self._rules.allowed_hosts for name in (host, url.host or "")):
            with suppress(socket.gaierror):  # at some sites only the proxy resolves public names
                await self._checked_addresses(host)
            return [url]
        advice = "ask the operator to list the host in import.web_download.allowed_hosts"
        try:
            addresses = await self._checked_addresses(host)
        except socket.gaierror as error:
            raise DataUnavailable(f"{host} has no address in this zone: check the URL, or {advice}") from error
        if url.scheme == "http" and addresses != (host,):  # a proxy would replace the header Host by the address
            raise BadRequest(f"this zone fetches through an HTTP proxy: use an https URL, or {advice}")
        return [url.with_host(address) for address in addresses]

    async def _checked_addresses(self, host: str) -> tuple[str, ...]:
        """Resolve a tenant's host name. Raises BadRequest if any of its addresses is not allowed."""
        try:
            addresses = await _resolver.resolve(host)
        except TooManyLookups:
            raise DataUnavailable("too many host names are being looked up for imports: try again") from None
        for address in addresses:
            self.check_address(ipaddress.ip_address(address))
        return addresses

    def _check_peer(self, response: aiohttp.ClientResponse) -> None:
        """Raise BadRequest if the connected server has a forbidden internal address.

        This repeats the check at name resolution. It is skipped if the connection is already closed, as after a short
        response.
        """
        transport = response.connection.transport if response.connection else None
        peer = transport.get_extra_info("peername") if transport else None
        if peer is not None:
            self.check_address(ipaddress.ip_address(peer[0]))

    def _check_announced(self, response: aiohttp.ClientResponse) -> None:
        if (response.content_length or 0) > self._limits.image_max_bytes:
            raise BodyTooLarge(
                f"an image can have at most {self._limits.image_max_bytes} bytes here (limits.image_max_bytes)"
            )


class _Tls(DatedConnection):
    """A TLS object that records whether the server sent close_notify.

    Event loops don't distinguish such a clean shutdown from a broken connection.
    """

    is_ended = False

    def read(self, len: int = 1024, buffer: Any = None) -> bytes:
        data = super().read(len, buffer)
        self.is_ended |= not data
        return data


class _Connector(HttpConnector):
    """An HTTP connector whose attribute `ending` shows whether its last connection ended cleanly."""

    ending: DeferredClose

    async def connect(self, *arguments: Any, **options: Any) -> Connection:
        connection = await super().connect(*arguments, **options)
        if connection.transport is None or connection.transport.is_closing():
            connection.close()
            raise aiohttp.ServerDisconnectedError
        deliver_before_close(connection.transport)
        self.ending = DeferredClose.of(connection.transport)
        return connection


@dataclass(frozen=True, slots=True)
class _Download:
    url: URL
    response: aiohttp.ClientResponse
    ending: DeferredClose

    @property
    def ends_with_connection(self) -> bool:
        is_chunked = self.response.headers.get("Transfer-Encoding", "").lower() == "chunked"
        return self.response.content_length is None and not is_chunked

    @property
    def has_ended_properly(self) -> bool:
        return self.ending.tls.is_ended if isinstance(self.ending.tls, _Tls) else not self.ending.is_broken


def _check_coding(download: _Download) -> None:
    """Raise DataUnavailable if the server has compressed the response, so that the body is not the file itself.

    Content-Encoding is ignored for names such as NAME.gz, which servers also label as encoded. Unknown encodings are
    ignored too, because object stores repeat whatever the uploader wrote into that header.
    """
    headers = download.response.headers
    codings = headers.get("Transfer-Encoding", "")
    if not download.url.path.endswith((".gz", ".tgz", ".zst")):
        codings += f" {headers.get('Content-Encoding', '')}"
    if found := re.search(r"\b(gzip|deflate|compress|br|zstd)\b", codings.lower()):
        raise DataUnavailable(f"{download.url} sends the file compressed with {found[0]}: download it, then upload it")


def _joined(url: URL, target: str) -> str:
    try:
        return str(url.join(URL(target, encoded=target.isascii() and target.isprintable())))
    except (ValueError, IndexError):
        raise DataUnavailable(f"{url} redirects to an invalid URL") from None


async def _next(pieces: AsyncGenerator[bytes], deadline: float) -> bytes:
    """Return the next piece of the body by `deadline`, or empty bytes at its end.

    The timeout covers only this read, so that it never interrupts the caller's work between two pieces.
    """
    async with asyncio.timeout_at(deadline):
        return await anext(pieces, b"")


def _short(error: BaseException) -> str:
    # The whole text of an invalid response has the URL, which may be that of the proxy.
    text = error.message if isinstance(error, aiohttp.ClientResponseError) else str(error)
    return text[:200] or type(error).__name__
