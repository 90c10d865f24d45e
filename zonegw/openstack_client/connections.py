"""Adapts the connections to OpenStack: they try a host's addresses side by side, and may trust a further CA.

urllib3 tries the addresses one by one, so a filtered IPv6 address would cost each connection its whole timeout.
"""

import socket

import requests
from keystoneauth1.session import TCPKeepAliveAdapter
from requests.adapters import HTTPAdapter
from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.connectionpool import HTTPConnectionPool, HTTPSConnectionPool
from urllib3.exceptions import ConnectTimeoutError, NewConnectionError

from raftreg.service.causes import cause_of
from raftreg.wan import blocking


def race_addresses(session: requests.Session) -> None:
    """Make the direct connections of `session` go to the first address of a host that accepts."""
    for adapter in session.adapters.values():
        if isinstance(adapter, HTTPAdapter):
            adapter.poolmanager.pool_classes_by_scheme = {"http": _HttpPool, "https": _HttpsPool}


def trust_also(session: requests.Session, url: str, ca: str) -> None:
    """Make the direct connections of `session` for paths below `url` accept certificates of `ca` (PEM) as well.

    Other URLs don't, so that a gateway, which can rewrite its CA file, can't pose as Keystone.
    """

    class Connection(_HttpsConnection):
        def connect(self) -> None:
            self.ca_cert_data = ca
            super().connect()

    class Pool(HTTPSConnectionPool):
        ConnectionCls = Connection

    adapter = TCPKeepAliveAdapter()
    adapter.poolmanager.pool_classes_by_scheme = {"http": _HttpPool, "https": Pool}
    session.mount(f"{url}/", adapter)


class _HttpConnection(HTTPConnection):
    def _new_conn(self) -> socket.socket:
        """Return the connected socket. urllib3's own support for SOCKS replaces the same method."""
        timeout_s = self.timeout if isinstance(self.timeout, int | float) else None
        try:
            connected = blocking.connect(self._dns_host, self.port, timeout_s)
        except TimeoutError as error:
            raise ConnectTimeoutError(self, f"cannot connect to {self.host}: {cause_of(error)}") from error
        except OSError as error:
            raise NewConnectionError(self, f"cannot connect to {self.host}: {cause_of(error)}") from error
        for option in self.socket_options or ():
            connected.setsockopt(*option)
        return connected


class _HttpsConnection(_HttpConnection, HTTPSConnection):
    pass


class _HttpPool(HTTPConnectionPool):
    ConnectionCls = _HttpConnection


class _HttpsPool(HTTPSConnectionPool):
    ConnectionCls = _HttpsConnection
