"""Removes dead gateways from their zones, with their sessions, so that a zone's gateway names don't run out.

A gateway is *dead* if it has not registered for a long time, or for a shorter time since its revocation. Running
gateways register every week. Each registration removes the dead gateways of its zone. Times
are those of `Context.age_us`, so a wrong clock ages no gateway.

A removed gateway keeps a small row with its fencing token and the UUIDs of its last sessions. If its disk is ever
started again, the gateway therefore finds its session ended, and applies no write twice.
"""

from __future__ import annotations

from raftreg.state import limits
from raftreg.state.context import Context
from raftreg.state.schema import Command, Gateway, RegisterGateway, Zone, ZoneWritten
from raftreg.state.zones import registration
from raftreg.state.zones.registration import gateway_row, save_gateway, save_zone, zone_row
from raftreg.state.zones.sessions import fence

# A registration that follows the recorded one this closely is not recorded, so that a repetition changes nothing.
_SEEN_PRECISION_US = 3600 * 1_000_000


def register_gateway(ctx: Context, command: RegisterGateway) -> ZoneWritten:
    """Register a gateway of a zone or change its endpoint, and remove the zone's dead gateways."""
    registration.refuse_retired(ctx, command["zone"])
    own = gateway_row(ctx, command["gateway"])
    zone = zone_row(ctx, command["zone"])
    if zone is not None and (own is None or own["zone"] == zone["zone"]):
        _remove_dead(ctx, command, zone)
    written = registration.register_gateway(ctx, command)
    for gateway in _gateways_of(ctx, written["zone"]):
        seen_at = gateway.get("seen_at")  # None if it is new, or its row lacks the field
        is_own = gateway["gateway"] == command["gateway"]
        if seen_at is None or (is_own and ctx.age_us - seen_at >= _SEEN_PRECISION_US):
            mark_seen(ctx, gateway)
    return written


def mark_seen(ctx: Context, gateway: Gateway) -> None:
    """Restart the time after which a gateway counts as dead."""
    gateway["seen_at"] = ctx.age_us
    save_gateway(ctx, gateway)


def _gateways_of(ctx: Context, zone: Zone) -> list[Gateway]:
    gateways = []
    for name in zone["gateways"]:
        gateway = gateway_row(ctx, name)
        assert gateway is not None, f"gateway {name} of a zone is missing"
        gateways.append(gateway)
    return gateways


def _remove_dead(ctx: Context, command: RegisterGateway, zone: Zone) -> None:
    """Remove the zone's dead gateways. If the registering gateway needs room, remove all revoked ones at once."""
    own = command["gateway"]
    needs_room = own not in zone["gateways"] and len(zone["gateways"]) >= limits.GATEWAYS_PER_ZONE_MAX
    revoked_kept_us = 0 if needs_room else limits.REVOKED_GATEWAY_KEPT_US
    has_removed = False
    for gateway in _gateways_of(ctx, zone):
        name = gateway["gateway"]
        is_revoked = zone["gateways"][name].get("revoked") and not _has_live_session(ctx, gateway)
        kept_us = revoked_kept_us if is_revoked else limits.UNUSED_GATEWAY_KEPT_US
        if name != own and ctx.age_us - gateway.get("seen_at", ctx.age_us) >= kept_us:
            remove_sessions(ctx, command, gateway)
            del zone["gateways"][name]
            has_removed = True
    if has_removed:
        save_zone(ctx, command, zone)


def _has_live_session(ctx: Context, gateway: Gateway) -> bool:
    session = None if gateway["session"] is None else ctx.session(gateway["session"])
    return session is not None and session["fenced"] is None


def remove_sessions(ctx: Context, command: Command, gateway: Gateway) -> None:
    """End and delete all sessions of a gateway, with their stored results. Its ID blocks are sealed."""
    for name in gateway["sessions"]:
        session = ctx.session(name)
        assert session is not None, f"session {name} of a gateway is missing"
        if session["fenced"] is None:
            fence(ctx, command, session, "superseded")
        ctx.forget_session(name)
        ctx.head.sessions -= 1
    ended = [*gateway.get("ended", ()), *gateway["sessions"]]
    gateway["ended"] = ended[-limits.SESSIONS_PER_GATEWAY_MAX :]
    gateway["session"] = None
    gateway["sessions"] = []
    gateway.pop("seen_at", None)
    save_gateway(ctx, gateway)


def remove_sessions_of_zone(ctx: Context, command: Command, zone: Zone) -> None:
    """Delete the sessions of all gateways of a retired zone."""
    for gateway in _gateways_of(ctx, zone):
        remove_sessions(ctx, command, gateway)
