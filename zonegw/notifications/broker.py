"""Publishes events to RabbitMQ in the format of oslo.messaging. aiormq is imported only if notifications are on."""

from __future__ import annotations

import asyncio
import importlib.util
import logging
import os
import re
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl, quote, unquote
from uuid import UUID, uuid5

import orjson
from oslo_config import types
from yarl import URL

from raftreg.service.causes import cause_of
from raftreg.service.handwritten_files import read_text
from raftreg.service.mistakes import warn
from raftreg.service.settings import split_address
from raftreg.wan import outgoing
from zonegw.config.notifications import OSLO_OPTIONS, NotificationRules
from zonegw.errors import ConfigError
from zonegw.http_client.external import create_tls_context
from zonegw.records import Event

if TYPE_CHECKING:
    from aiormq.abc import AbstractChannel, AbstractConnection

CONNECT_MAX_S = 10.0
# The timeout for the confirmation of a batch. A broker that lacks memory or disk space confirms nothing.
CONFIRM_MAX_S = 30.0
_CLOSE_MAX_S = 1.0
_READY_MAX_S = 0.1


def check(rules: NotificationRules) -> None:
    """Check that aiormq is installed, and that the transport URL and the TLS files are usable. Raises ConfigError."""
    if importlib.util.find_spec("aiormq") is None:
        raise ConfigError('[notifications] needs the library aiormq: install "raftreg[notifications]" with pip')
    if addresses(rules)[0].scheme == "amqps":
        _context(_with_options(rules))


def _url(rules: NotificationRules) -> str:
    try:
        return read_text(rules.transport_url_file).strip()
    except OSError as error:
        raise ConfigError(f"notifications.transport_url_file: {cause_of(error)}") from None


def addresses(rules: NotificationRules) -> list[URL]:
    """Read the brokers' URLs from `transport_url_file`. Raises ConfigError, whose message never quotes the password."""
    file = rules.transport_url_file
    try:
        return _parsed(_url(rules), _with_options(rules))
    except ValueError:
        raise ConfigError(
            f"notifications.transport_url_file: {file} must have only rabbit://USER:PASSWORD@HOST:PORT/VHOST, with "
            "commas between several USER:PASSWORD@HOST:PORT; in a password, write %2C for , and %2F for / and %3F for ?"
        ) from None


def _with_options(rules: NotificationRules) -> NotificationRules:
    """Return `rules` with the oslo.messaging options from the transport URL's query applied. Raises ConfigError.

    An option applies only if the matching setting still has its default.
    """
    query = dict(parse_qsl(_url(rules).partition("?")[2]))
    found: dict[str, Any] = {}
    for option, key in OSLO_OPTIONS.items():
        if option not in query:
            continue
        default = getattr(rules, key)
        if default:
            continue
        about = f"notifications.transport_url_file: {option} in the URL"
        if default is not None:
            is_flag = default is False
            try:
                found[key] = (types.Boolean() if is_flag else types.Integer(min=0))(query[option])
            except ValueError:
                raise ConfigError(f"{about} must be {'true or false' if is_flag else 'a whole number'}") from None
        elif found.get("tls") or rules.tls or rules.ca_file or rules.cert_file:  # oslo ignores the files without `ssl`
            if os.path.exists(query[option]):
                found[key] = Path(query[option])
            else:
                warn(f"{about} names no file of this machine, and is ignored: set notifications.{key}")
    if not (found.get("cert_file") or rules.cert_file):
        found.pop("key_file", None)
    return replace(rules, **found)


def _parsed(text: str, rules: NotificationRules) -> list[URL]:
    scheme, _, rest = text.partition("://")
    rest, _, query = rest.partition("?")
    hosts, _, vhost = rest.partition("/")
    entries = [entry.rpartition("@") for entry in hosts.split(",") if entry]
    is_one_word = text.isprintable() and " " not in text
    # Otherwise a part of a password could be taken for a host, and be shown.
    is_clear = "@" not in vhost + query and len({separator for _, separator, _ in entries}) == 1
    if scheme.lower() not in ("rabbit", "kombu") or not (is_one_word and is_clear):
        raise ValueError
    scheme, default_port = ("amqps", 5671) if rules.tls or rules.ca_file or rules.cert_file else ("amqp", 5672)
    urls = []
    for login, _, address in entries:
        host, port = split_address(address if ":" in address.rpartition("]")[2] else f"{address}:{default_port}")
        user, _, password = map(unquote, login.partition(":"))
        url = URL.build(scheme=scheme, host=host, port=port).with_user(user or None).with_password(password or None)
        urls.append(url.with_path("/" + quote(unquote(vhost), safe=""), encoded=True).with_query(name="zonegw"))
    return urls


def _context(rules: NotificationRules) -> ssl.SSLContext:
    try:
        context = create_tls_context(rules.ca_file)
        if rules.cert_file is not None:
            context.load_cert_chain(rules.cert_file, rules.key_file, password="")
    except OSError as error:
        raise ConfigError(
            f"notifications: ca_file, cert_file and key_file must be PEM files, and the key unencrypted: {error}"
        ) from None
    return context


@asynccontextmanager
async def connected(url: URL, rules: NotificationRules) -> AsyncIterator[Broker]:
    import aiormq

    class Transport(aiormq.TransportFactory):
        async def create(self, url: URL, **_options: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
            try:
                return await outgoing.open_streams(url.raw_host or "", url.port or 0, context)
            except OSError as error:
                raise aiormq.AMQPConnectionError(*error.args) from error

    logging.getLogger("aiormq").setLevel(logging.CRITICAL)  # it logs each attempt, and the publisher has the reason
    rules = _with_options(rules)
    context = await asyncio.to_thread(_context, rules) if url.scheme == "amqps" else None
    connection = aiormq.Connection(url, transport_factory=Transport())
    try:
        async with asyncio.timeout(CONNECT_MAX_S):
            await _connect(connection, is_tls=context is not None)
            broker = Broker(connection, await connection.channel(), rules)
            await broker.declare("info")
        yield broker
    finally:
        with suppress(Exception):
            async with asyncio.timeout(_CLOSE_MAX_S):
                await connection.close()


async def _connect(connection: AbstractConnection, *, is_tls: bool) -> None:
    """Open the connection, and translate aiormq's obscure errors into a ConnectionError that names the likely cause."""
    import aiormq

    try:
        await connection.connect()
    except (aiormq.AMQPError, OSError) as error:
        if "Connection.OpenOk" in str(error):
            raise ConnectionError(
                "the broker's virtual host does not exist, is down, or is closed to this user"
            ) from None
        if "WRONG_VERSION_NUMBER" in str(error):
            raise ConnectionError("this port has no TLS: correct the port in the URL") from None
        if not is_tls and re.search("reset|unexpectedly closed|protocol", str(error), re.IGNORECASE):
            raise ConnectionError(
                "the broker closes the connection at once; if the port has TLS, add ?ssl=1 to the URL"
            ) from None
        if isinstance(error.__cause__, OSError):
            raise ConnectionError(cause_of(error.__cause__)) from None
        raise


class Broker:
    """One connection to RabbitMQ, which publishes events. It is unusable after any error."""

    def __init__(self, connection: AbstractConnection, channel: AbstractChannel, rules: NotificationRules) -> None:
        self._connection = connection
        self._channel = channel
        self._rules = rules
        self._declared: set[str] = set()

    async def declare(self, priority: str) -> None:
        """Declare the exchange and the queues for `priority`, so that events are kept until a listener connects."""
        rules = self._rules
        channel = type(self._channel)
        kind = {"durable": rules.durable or rules.quorum, "auto_delete": rules.auto_delete}
        await self._ensure(channel.exchange_declare, rules.exchange, exchange_type="topic", **kind)
        of_quorum = {
            "x-queue-type": "quorum",
            "x-delivery-limit": rules.quorum_delivery_limit,
            "x-max-in-memory-length": rules.quorum_max_memory_length,
            "x-max-in-memory-bytes": rules.quorum_max_memory_bytes,
        }
        arguments = {name: value for name, value in of_quorum.items() if value and rules.quorum}
        for queue in (f"{topic}.{priority}" for topic in rules.topics):
            await self._ensure(channel.queue_declare, queue, arguments=arguments, **kind)
            await self._channel.queue_bind(queue, rules.exchange, routing_key=queue)
        self._declared.add(priority)

    async def _ensure(self, declare: Callable[..., Awaitable[object]], name: str, **kind: Any) -> None:
        import aiormq

        try:
            await declare(self._channel, name, passive=True)
        except aiormq.ChannelNotFoundEntity:  # the broker has closed the channel
            self._channel = await self._connection.channel()
            await declare(self._channel, name, **kind)

    async def send(self, events: Sequence[Event]) -> None:
        """Publish the events in order, and wait until the broker confirms them.

        With no events, check the connection.
        """
        if not self._connection.is_opened:
            raise ConnectionError("the connection to the broker was closed")
        try:
            async with asyncio.timeout(CONFIRM_MAX_S):
                for priority in {event.priority for event in events} - self._declared:
                    await self.declare(priority)
                await asyncio.gather(*(self._publish(event, topic) for event in events for topic in self._rules.topics))
        except TimeoutError:
            if not self._connection.is_closed and await self._is_blocked():
                raise ConnectionError(
                    "the broker lacks memory or disk space: see `rabbitmq-diagnostics alarms`"
                ) from None
            raise

    async def _is_blocked(self) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(_READY_MAX_S):
                await self._connection.ready()
                return False
        return True

    async def _publish(self, event: Event, topic: str) -> None:
        from aiormq import spec

        properties = spec.Basic.Properties(
            content_type="application/json", content_encoding="utf-8", delivery_mode=2, headers={}
        )
        response = await self._channel.basic_publish(
            _body(event, topic, self._rules.publisher_id),
            exchange=self._rules.exchange,
            routing_key=f"{topic}.{event.priority}",
            properties=properties,
            mandatory=True,
        )
        if not isinstance(response, spec.Basic.Ack):
            raise ConnectionError("the broker did not deliver a notification to any queue")


def _body(event: Event, topic: str, publisher: str) -> bytes:
    """Encode an event as an oslo.messaging message.

    A resent event has the same IDs, so listeners can detect duplicates.
    """
    timestamp = datetime(1970, 1, 1) + timedelta(microseconds=event.at_us)
    message = {
        "message_id": event.id,
        "_unique_id": uuid5(UUID(event.id), topic).hex,
        "publisher_id": publisher,
        "event_type": event.type,
        "priority": event.priority.upper(),
        "payload": event.payload,
        "timestamp": timestamp.isoformat(" ", "microseconds"),
    }
    return orjson.dumps({"oslo.version": "2.0", "oslo.message": orjson.dumps(message).decode()})
