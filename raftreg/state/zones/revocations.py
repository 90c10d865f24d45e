"""The command that revokes certificates, and the rows of the revocations. A revocation is permanent.

The revocations are spread over 256 rows (*shards*), so that a new one rewrites few others. A further row, the *tally*,
tells a peer which shards have changed.

The API checks the authority's signature, and so does each process that acts on a revocation (`raftreg.credentials`).
Apply can't check it. So a new revocation always replaces the stored one for its role and name, whatever their times.
Otherwise a compromised voter could block its own revocation by forging one with a later time.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import NamedTuple

from raftreg.state import limits
from raftreg.state.context import Context, Refused
from raftreg.state.encoding.tables import (
    REVOCATION_SHARDS,
    REVOCATION_TALLY,
    View,
    hash16,
    pack,
    prefix_end,
    unpack_row,
)
from raftreg.state.schema import CertificatesRevoked, Revocation, RevokeCertificates
from raftreg.state.steps import Steps
from raftreg.state.zones.dead_gateways import mark_seen
from raftreg.state.zones.registration import gateway_row, save_zone, zone_row
from raftreg.state.zones.sessions import fence

_SHARDS = 256


class Tally(NamedTuple):
    """The number of revoked names in all shards, and the revision of each shard's last change; 0 for an empty shard."""

    names: int
    revisions: list[int]


def read_tally(view: View) -> Tally:
    row = view.get(REVOCATION_TALLY)
    return Tally(0, [0] * _SHARDS) if row is None else Tally(*unpack_row(row))


def shard_key(shard: int) -> bytes:
    return REVOCATION_SHARDS + bytes([shard])


def shard_of(name: str) -> int:
    return hash16(name.encode())[0]


def _read(view: View, key: bytes) -> list[Revocation]:
    row = view.get(key)
    return [] if row is None else unpack_row(row)


def _order(revocation: Revocation) -> tuple[str, str]:
    return revocation["role"], revocation["name"]


def _sorted(revocations: Iterable[Revocation]) -> list[Revocation]:
    return sorted(revocations, key=_order)


def list_revocations(view: View) -> Steps[list[Revocation]]:
    """Return the latest revocation of each role and name. It needs the view only until its first pause."""
    shards = []
    for _, row in list(view.scan(REVOCATION_SHARDS, prefix_end(REVOCATION_SHARDS))):
        shards.append(_sorted(unpack_row(row)))
        yield
    revocations = []
    for revocation in heapq.merge(*shards, key=_order):
        revocations.append(revocation)
        yield
    return revocations


def count_revocations(view: View) -> int:
    """Return the number of names with revoked certificates."""
    return read_tally(view).names


def revoke_certificates(ctx: Context, command: RevokeCertificates) -> CertificatesRevoked:
    """Record a revocation of certificates. A revoked gateway loses its session, its ID blocks and its endpoint.
    Repeating the command changes nothing.
    """
    role = command["role"]
    name = command["name"]
    shard = shard_of(name)
    key = shard_key(shard)
    known = {(row["role"], row["name"]): row for row in _read(ctx.view, key)}
    is_new = (role, name) not in known
    if is_new:
        _check_room(ctx)
    revocation: Revocation = {
        "role": role,
        "name": name,
        "issued_until": command["issued_until"],
        "signature": command["signature"],
    }
    if known.get((role, name)) == revocation:
        return {"revocation": revocation, "fenced": False, "revision": ctx.head.revision}
    known[role, name] = revocation
    ctx.put(key, pack(_sorted(known.values())))
    ctx.next_revision()
    update_tally(ctx, [shard], added=1 if is_new else 0)
    ctx.record("revocation", command, {"role": role, "name": name})
    fenced = False
    if role == "gateway":
        fenced = _lock_out_gateway(ctx, command)
    return {"revocation": revocation, "fenced": fenced, "revision": ctx.head.revision}


def _check_room(ctx: Context) -> None:
    """Raise Refused if no further name can be revoked."""
    if count_revocations(ctx.view) >= limits.REVOKED_NAMES_MAX:
        raise Refused(
            "too_many_revocations",
            f"certificates of {limits.REVOKED_NAMES_MAX} names are revoked, which is the most; only these names can be "
            "revoked again, so reuse them, a gateway's in its own zone",
        )


def update_tally(ctx: Context, shards: Iterable[int], added: int) -> None:
    """Record that these shards have changed in the current revision, and have `added` more names."""
    names, revisions = read_tally(ctx.view)
    for shard in shards:
        revisions[shard] = ctx.head.revision
    ctx.put(REVOCATION_TALLY, pack([names + added, revisions]))


def check_rows(view: View) -> None:
    """Assert that the revocations are in their shards, and match their tally."""
    tally = read_tally(view)
    shards = [_read(view, shard_key(shard)) for shard in range(_SHARDS)]
    assert tally.names == sum(map(len, shards)), "the tally of revocations does not match the shards"
    for shard, content in enumerate(shards):
        assert bool(content) == bool(tally.revisions[shard]), f"shard {shard} of revocations has a wrong revision"
        assert all(shard_of(row["name"]) == shard for row in content), f"shard {shard} has foreign revocations"


def _lock_out_gateway(ctx: Context, command: RevokeCertificates) -> bool:
    """Remove a revoked gateway's endpoint and fence its session. Return whether it had a live session.

    The gateway stays marked as revoked in its zone's row until it registers an endpoint again, or is removed.
    """
    gateway = gateway_row(ctx, command["name"])
    if gateway is None:
        return False
    zone = zone_row(ctx, gateway["zone"])
    assert zone is not None, f"the zone of gateway {command['name']} is missing"
    if command["name"] not in zone["gateways"]:  # it was removed, and has no session
        return False
    mark_seen(ctx, gateway)
    zone["gateways"][command["name"]] = {"endpoint": None, "revoked": True}
    save_zone(ctx, command, zone)
    session = None if gateway["session"] is None else ctx.session(gateway["session"])
    if session is None or session["fenced"] is not None:
        return False
    fence(ctx, command, session, "revoked")
    return True
