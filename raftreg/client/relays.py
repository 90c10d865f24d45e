"""What a gateway asks regularly, in ways that spare the leader (`raftreg.api.relay`, `raftreg.peer.zone_table`)."""

from __future__ import annotations

import time
from typing import Any, NamedTuple

import msgspec
import zstandard

from raftreg import errors
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import Attempt, Document, Requests

REFUSED_S = 10.0
"""How long a peer that did not relay a heartbeat gets no other."""
_DIRECTORY_BYTES_MAX = 64 << 20


class Directory(NamedTuple):
    """The gateways of all zones, by zone; None if the caller has them. An older registry gives no `digest`."""

    digest: str | None
    zones: dict[str, Any] | None


def directory_of(answer: Document) -> Directory:
    """Decode an answer. Raises InternalError."""
    try:
        if answer["directory"] is None:
            return Directory(answer["digest"], None)
        data = bytearray()
        for piece in zstandard.ZstdDecompressor().read_to_iter(answer["directory"]):
            data += piece
            if len(data) > _DIRECTORY_BYTES_MAX:
                raise ValueError(f"it has more than {_DIRECTORY_BYTES_MAX} bytes")
        return Directory(answer["digest"], {zone["zone"]: zone for zone in msgspec.msgpack.decode(data)["zones"]})
    except (zstandard.ZstdError, msgspec.DecodeError, ValueError, LookupError, TypeError, RecursionError) as error:
        raise errors.InternalError(f"the directory of zones can't be decoded: {error!r}") from None


async def relayed(client: Requests, heartbeat: Attempt, deadline_s: float) -> Document | None:
    """Return the lease from a follower or observer; None if the leader must be asked. Only its refusals count."""
    ends = time.monotonic() + deadline_s
    while (endpoint := _next_relay(client)) is not None and (left_s := ends - time.monotonic()) > 0:
        try:
            lease = await client.once(heartbeat, endpoint, left_s)
        except errors.RegistryError as error:
            client.follower = None
            if isinstance(error, errors.Indefinite):
                client.endpoints.avoid(endpoint)
            elif isinstance(error, errors.NoQuorum):
                client.endpoints.outdated(endpoint)  # the changefeed leaves it too
            endpoint.relays_at = time.monotonic() + REFUSED_S
            continue
        endpoint.is_observer = lease.get("relay") == "observer"
        client.follower = endpoint if lease.get("relay") == "follower" else None
        if "relay" not in lease:  # it leads now, or is of an older release and has forwarded the request
            endpoint.relays_at = time.monotonic() + REFUSED_S
        return lease
    client.follower = None
    return None


def _next_relay(client: Requests) -> Endpoint | None:
    """An observer takes no writes, so it must not keep up a link on which no voter answers."""
    now = time.monotonic()
    endpoints = client.endpoints

    def may_relay(one: Endpoint) -> bool:
        is_measured = one.rtt_s is not None and one.name != endpoints.leader
        return is_measured and one.relays_at <= now and not (one.is_observer and client.misses_voters)

    if may_relay(nearest := client.nearest()):
        return nearest
    return min(filter(may_relay, endpoints), key=lambda one: one.rank, default=None)
