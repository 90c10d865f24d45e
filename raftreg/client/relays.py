"""Reduces the leader's load from gateways' periodic requests: heartbeats and the directory of zones.

Heartbeats are relayed by other peers (`raftreg.api.relay`), and the directory is compressed
(`raftreg.peer.zone_table`).
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import NamedTuple, NotRequired, TypedDict

import msgspec
import zstandard

from raftreg import errors
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import Attempt, Document, Requests
from raftreg.model.restrictions import Restriction
from raftreg.state.schema import ZoneGateway

REFUSED_S = 10.0
"""How long the client stops using a peer as a relay after the peer has failed to relay a heartbeat."""
_DIRECTORY_BYTES_MAX = 64 << 20


class DirectoryEntry(TypedDict):
    """The fields of a zone that the directory lists."""

    zone: str
    version: int
    gateways: dict[str, ZoneGateway]
    retired: NotRequired[bool]
    restriction: NotRequired[Restriction]


class Directory(NamedTuple):
    """The registry's list of all zones with their gateways.

    `zones` is None if the caller's copy is still current. `digest` identifies the content.
    """

    digest: str
    zones: Mapping[str, DirectoryEntry] | None


def directory_of(answer: Document) -> Directory:
    """Decompress and decode the directory of zones in a response. Raises InternalError if it is malformed."""
    try:
        if answer["directory"] is None:
            return Directory(answer["digest"], None)
        data = bytearray()
        for piece in zstandard.ZstdDecompressor().read_to_iter(answer["directory"]):
            data += piece
            if len(data) > _DIRECTORY_BYTES_MAX:
                raise ValueError(f"the decompressed directory exceeds {_DIRECTORY_BYTES_MAX} bytes")
        return Directory(answer["digest"], {zone["zone"]: zone for zone in msgspec.msgpack.decode(data)["zones"]})
    except (zstandard.ZstdError, msgspec.DecodeError, ValueError, LookupError, TypeError, RecursionError) as error:
        raise errors.InternalError(f"the directory of zones can't be decoded: {error!r}") from None


async def relayed(client: Requests, heartbeat: Attempt, deadline_s: float) -> Document | None:
    """Send a heartbeat to a follower or observer, and return the zone's lease.

    Returns None if no peer relays it. The caller must then try the leader, since only the leader's refusal is final.
    """
    deadline = time.monotonic() + deadline_s
    while (endpoint := _next_relay(client)) is not None:
        left_s = deadline - time.monotonic()
        if left_s <= 0:
            break
        try:
            lease = await client.once(heartbeat, endpoint, left_s)
        except errors.RegistryError as error:
            client.follower = None
            if isinstance(error, errors.Indefinite):
                client.endpoints.avoid(endpoint)
            elif isinstance(error, errors.NoQuorum):
                client.endpoints.outdated(endpoint)  # the changefeed also switches to another peer
            endpoint.relays_at = time.monotonic() + REFUSED_S
            continue
        endpoint.is_observer = lease.get("relay") == "observer"
        client.follower = endpoint if lease.get("relay") == "follower" else None
        if "relay" not in lease:  # it leads now
            endpoint.relays_at = time.monotonic() + REFUSED_S
        return lease
    client.follower = None
    return None


def _next_relay(client: Requests) -> Endpoint | None:
    """Return the follower or observer that should relay the next heartbeat, or None if none is suitable.

    Observers are skipped while no voter responds: they accept no writes, so they must not make the link look healthy.
    """
    now = time.monotonic()
    endpoints = client.endpoints

    def may_relay(candidate: Endpoint) -> bool:
        is_measured = candidate.rtt_s is not None and candidate.name != endpoints.leader
        return is_measured and candidate.relays_at <= now and not (candidate.is_observer and client.misses_voters)

    nearest = client.nearest()
    if may_relay(nearest):
        return nearest
    return min(filter(may_relay, endpoints), key=lambda endpoint: endpoint.rank, default=None)
