"""The command that revokes certificates. One row has all revocations, since every process needs all of them.

The API checks the authority's signature, and so does each process that acts on a revocation (`raftreg.credentials`).
Apply can't check it. So a new revocation always replaces the stored one for its role and name, whatever their times.
Otherwise a compromised voter could block its own revocation by forging one with a later time.
"""

from __future__ import annotations

from raftreg.state.context import Context, Refused
from raftreg.state.encoding.tables import REVOCATIONS, View, pack, unpack
from raftreg.state.limits import REVOCATIONS_MAX
from raftreg.state.schema import CertificatesRevoked, Revocation, RevokeCertificates
from raftreg.state.zones.registration import gateway_row, save_zone, zone_row
from raftreg.state.zones.sessions import fence


def list_revocations(view: View) -> list[Revocation]:
    """Return the latest revocation of each role and name."""
    row = view.get(REVOCATIONS)
    return [] if row is None else unpack(row)


def revoke_certificates(ctx: Context, command: RevokeCertificates) -> CertificatesRevoked:
    """Record a revocation of certificates. A revoked gateway loses its session, its ID blocks and its endpoint.
    Repeating the command changes nothing.
    """
    role = command["role"]
    name = command["name"]
    known = {(row["role"], row["name"]): row for row in list_revocations(ctx.view)}
    if (role, name) not in known and len(known) >= REVOCATIONS_MAX:
        raise Refused("too_many_revocations", f"certificates of {REVOCATIONS_MAX} names are revoked, which is the most")
    revocation: Revocation = {
        "role": role,
        "name": name,
        "issued_until": command["issued_until"],
        "signature": command["signature"],
    }
    if known.get((role, name)) == revocation:
        return {"revocation": revocation, "fenced": False, "revision": ctx.head.revision}
    known[role, name] = revocation
    ctx.put(REVOCATIONS, pack([known[key] for key in sorted(known)]))
    ctx.next_revision()
    ctx.record("revocation", command, {"role": role, "name": name})
    fenced = False
    if role == "gateway":
        fenced = _lock_out_gateway(ctx, command)
    return {"revocation": revocation, "fenced": fenced, "revision": ctx.head.revision}


def _lock_out_gateway(ctx: Context, command: RevokeCertificates) -> bool:
    """Remove a revoked gateway's endpoint and fence its session. Return whether it had a live session.

    The gateway stays marked as revoked in its zone's row until it registers an endpoint again.
    """
    gateway = gateway_row(ctx, command["name"])
    if gateway is None:
        return False
    zone = zone_row(ctx, gateway["zone"])
    assert zone is not None, f"the zone of gateway {command['name']} is missing"
    zone["gateways"][command["name"]] = {"endpoint": None, "revoked": True}
    save_zone(ctx, command, zone)
    session = None if gateway["session"] is None else ctx.session(gateway["session"])
    if session is None or session["fenced"] is not None:
        return False
    fence(ctx, command, session, "revoked")
    return True
