"""Limits of every listener, of the registry and of gateways: connections, and clients that read or send slowly."""

from __future__ import annotations

from dataclasses import dataclass

from raftreg.service.settings import Amount, Count

MIB = 1 << 20


@dataclass(frozen=True)
class ListenerLimits:
    """Limits on connections and slow clients, whose defaults protect a process. `raftreg.listeners` enforces them."""

    connections_max: Count = 4096
    """Connections that are open at once, at all listeners together; at most half of the files that the process may
    open. Above it the longest unused connection is closed, those without a known caller first."""
    connections_address_max: Count = 1024
    """Most connections from one address that have not yet presented a token or certificate. That takes only a round
    trip, so the default is also enough for all clients behind one proxy.
    """
    connections_caller_max: Count = 1024
    """Most connections that one project, or the holder of one certificate, may have open at once."""
    connection_handshake_max_s: Amount = 10
    """Longest time for a TLS handshake. Over a link of 64 kbit/s it takes about a second."""
    connection_idle_max_s: Amount = 75
    """How long a connection may be open without a complete request: before the first one, and between two. Longer than
    the 60 s for which common proxies keep an idle connection."""
    answer_idle_max_s: Amount = 60
    """How long a client may stop reading a response or a download before it is disconnected."""
    transfer_bytes_per_s_min: Count = 1024
    """Lowest average throughput at which a client must send a body or read a response. The default lets eight transfers
    share a link of 64 kbit/s."""
    answers_max_bytes: Count = 256 * MIB
    """Memory for large responses, while they are built and until their clients have read them. Lists wait for it."""
