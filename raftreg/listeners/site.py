"""Serves an aiohttp application on connections that are subject to the limits of `raftreg.listeners.connections`."""

import ssl
from functools import partial

from aiohttp import web

from raftreg.listeners import malformed
from raftreg.listeners.connections import Connections
from raftreg.listeners.intake import InputListener
from raftreg.service.aiohttp_internals import RefusingInTurns, attach_listener


class Site(web.BaseSite):
    """An aiohttp site that accepts its connections through `Connections`, so that the limits apply."""

    def __init__(
        self,
        runner: web.AppRunner,
        connections: Connections,
        address: tuple[str, int],
        tls: ssl.SSLContext | None,
        on_input: InputListener | None = None,
    ) -> None:
        super().__init__(runner, ssl_context=tls)
        assert runner.server is not None  # aiohttp has checked it
        self._make_protocol = partial(RefusingInTurns, runner.server, connections.wait_for_turn)
        self._connections = connections
        self._address = address
        self._tls = tls
        self._on_input = on_input
        malformed.log_briefly()

    @property
    def name(self) -> str:
        """The configured listen address, as HOST:PORT."""
        return f"{self._address[0]}:{self._address[1]}"

    async def start(self) -> None:
        """Start accepting HTTP connections at the configured address."""
        await super().start()
        listener = await self._connections.listen(self._make_protocol, *self._address, self._tls, self._on_input)
        attach_listener(self, listener)
