"""The commands that register zones and gateways, and change a zone's lease.

The leader keeps heartbeats in memory; only changes of a lease are commands.
"""

from __future__ import annotations

from raftreg.state import limits
from raftreg.state.context import Context, Refused
from raftreg.state.copies.replication import zone_changed
from raftreg.state.encoding.tables import gateway_key, pack, zone_key
from raftreg.state.queries import is_retired, retired_zones
from raftreg.state.schema import Command, Gateway, RegisterGateway, RegisterZone, SetZoneLease, Zone, ZoneWritten


def zone_row(ctx: Context, zone: str) -> Zone | None:
    row: Zone | None = ctx.row(zone_key(zone))
    return row


def require_zone(ctx: Context, zone: str) -> None:
    if (row := ctx.get(zone_key(zone))) is None:
        raise Refused("zone_not_found", f"zone {zone} is not registered; register it first", zone=zone)
    if b"retired" in row:
        refuse_retired(ctx, zone)


def refuse_retired(ctx: Context, zone: str) -> None:
    """Raise Refused if the zone is retired: nothing new may belong to a retired zone."""
    if is_retired(ctx.view, zone):
        raise Refused("zone_retired", f"zone {zone} is retired, and its name can't be used; use another", zone=zone)


def gateway_row(ctx: Context, gateway: str) -> Gateway | None:
    row: Gateway | None = ctx.row(gateway_key(gateway))
    return row


def save_gateway(ctx: Context, row: Gateway) -> None:
    ctx.put(gateway_key(row["gateway"]), pack(row))


def register_zone(ctx: Context, command: RegisterZone) -> ZoneWritten:
    """Register a zone, or change its endpoint and capabilities. Repeating it changes nothing."""
    refuse_retired(ctx, command["zone"])
    zone = zone_or_new(ctx, command["zone"])
    endpoint = command.get("endpoint")
    capabilities = command.get("capabilities")
    if endpoint is None:
        endpoint = zone["endpoint"]
    if capabilities is None:
        capabilities = zone["capabilities"]
    if zone["version"] and (zone["endpoint"], zone["capabilities"]) == (endpoint, capabilities):
        return {"zone": zone, "revision": ctx.head.revision}
    zone["endpoint"] = endpoint
    zone["capabilities"] = capabilities
    return save_zone(ctx, command, zone)


def register_gateway(ctx: Context, command: RegisterGateway) -> ZoneWritten:
    """Register a gateway of a zone, or change its endpoint. Repeating it changes nothing."""
    refuse_retired(ctx, command["zone"])
    name = command["gateway"]
    endpoint = command.get("endpoint")
    ensure_gateway(ctx, command, name, command["zone"], endpoint)
    zone = zone_row(ctx, command["zone"])
    assert zone is not None
    if endpoint is None or zone["gateways"][name]["endpoint"] == endpoint:
        return {"zone": zone, "revision": ctx.head.revision}
    zone["gateways"][name] = {"endpoint": endpoint}
    return save_zone(ctx, command, zone)


def ensure_gateway(ctx: Context, command: Command, gateway: str, zone: str, endpoint: str | None = None) -> Gateway:
    """Return the gateway, after registering it and its zone if needed. A gateway never changes its zone."""
    row = gateway_row(ctx, gateway)
    if row is not None and row["zone"] != zone:
        raise Refused("gateway_elsewhere", f"gateway {gateway} belongs to zone {row['zone']}", zone=row["zone"])
    home = zone_or_new(ctx, zone)
    if row is not None and gateway in home["gateways"]:
        return row
    if len(home["gateways"]) >= limits.GATEWAYS_PER_ZONE_MAX:
        raise Refused(
            "too_many_gateways",
            f"zone {zone} has {limits.GATEWAYS_PER_ZONE_MAX} gateways, which is the most: run "
            "`raftreg certificate revoke gateway NAME` for those that are no longer used",
        )
    home["gateways"][gateway] = {"endpoint": endpoint}
    if row is None:
        row = {"gateway": gateway, "zone": zone, "session": None, "token": 0, "sessions": []}
        ctx.head.gateways += 1
        save_gateway(ctx, row)
    save_zone(ctx, command, home)
    return row


def set_zone_lease(ctx: Context, command: SetZoneLease) -> ZoneWritten:
    """Mark a zone as live or not, as the leader has decided. Refused if the zone's version is no longer
    `if_version`.
    """
    zone = zone_row(ctx, command["zone"])
    if zone is None:
        raise Refused("zone_not_found", f"zone {command['zone']} is not registered", zone=command["zone"])
    if command.get("if_version") not in (None, zone["version"]):
        raise Refused(
            "conflict",
            f"zone {command['zone']} has version {zone['version']}, not {command['if_version']}",
            version=zone["version"],
        )
    if zone["live"] == command["live"]:
        return {"zone": zone, "revision": ctx.head.revision}
    refuse_retired(ctx, command["zone"])
    zone["live"] = command["live"]
    zone["since"] = ctx.time_us
    if not zone["live"]:
        zone["level"] = ctx.head.level
    return save_zone(ctx, command, zone)


def zone_or_new(ctx: Context, zone: str) -> Zone:
    """Return the zone's row, or a new one if the zone is not registered. A new row has version 0 until it is saved."""
    row = zone_row(ctx, zone)
    if row is None:
        if ctx.head.zones - retired_zones(ctx.view) >= limits.ZONES_MAX:
            raise Refused(
                "too_many_zones",
                f"{limits.ZONES_MAX} zones are registered, which is the most: retire unused zones with "
                "`raftreg zone retire`",
            )
        row = {
            "zone": zone,
            "version": 0,
            "endpoint": None,
            "capabilities": {},
            "live": False,
            "since": ctx.time_us,
            "gateways": {},
        }
    return row


def save_zone(ctx: Context, command: Command, zone: Zone) -> ZoneWritten:
    """Write the next version of a zone, and its change record."""
    if zone["version"] == 0:
        ctx.head.zones += 1
    zone["version"] += 1
    packed = pack(zone)
    ctx.put(zone_key(zone["zone"]), packed)
    if command["op"] in ("register_gateway", "retire_zone"):
        zone_changed(ctx, zone)
    revision = ctx.next_revision()
    ctx.record("zone", command, {"version": zone["version"]}, "zone", packed)
    return {"zone": zone, "revision": revision}
