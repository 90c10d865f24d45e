"""The commands that restrict a zone to a list of projects. `raftreg.state.zone_rights` enforces the list on writes."""

from raftreg.model.restrictions import NEVER_RESTRICTED, Restriction, intersection, with_history
from raftreg.state import zone_rights
from raftreg.state.context import Context, Refused
from raftreg.state.copies import replication
from raftreg.state.schema import RecoverRestriction, RestrictZone, Zone, ZoneRestricted
from raftreg.state.zones.registration import refuse_retired, save_zone, zone_or_new, zone_row

# Nothing proves a resent list. Without this limit, any gateway could restrict all other zones ever after a restore.
_RECOVERY_MAX_US = 24 * 3600 * 1_000_000


def restrict_zone(ctx: Context, command: RestrictZone) -> ZoneRestricted:
    """Replace or lift a zone's list of projects. Within one epoch, a repetition changes nothing."""
    name = command["zone"]
    refuse_retired(ctx, name)
    zone = zone_row(ctx, name)
    if zone is None:
        message = f"zone {name} is not registered: check `raftreg zone list`, or run `raftreg zone add {name}` first"
        raise Refused("zone_not_found", message, zone=name)
    projects = None if command["projects"] is None else sorted({*command["projects"]})
    old = zone.get("restriction", NEVER_RESTRICTED)
    # After a restore, the same list is a new decision: it overrides the lost one that gateways may still enforce.
    if projects == old["projects"] and not _may_be_outdated(ctx, old):
        return {"zone": zone, "changed": False, "revision": ctx.head.revision}
    new: Restriction = {"projects": projects, "epoch": ctx.epoch()["epoch"], "revision": ctx.head.revision + 1}
    return _save(ctx, command, zone, with_history(old, new))


def recover_restriction(ctx: Context, command: RecoverRestriction) -> ZoneRestricted:
    """Narrow a zone's list to the projects that a gateway remembers from before a restore. It never widens the list."""
    name = command["zone"]
    sender = zone_rights.restricted_sender(ctx, command)
    if sender is not None and sender.name != name:
        raise Refused("forbidden", sender.refusal("restrict other zones"))
    is_own = (command.get("actor") or {}).get("zone") in (None, name)
    if not is_own and ctx.time_us > ctx.epoch()["time"] + _RECOVERY_MAX_US:
        raise Refused("forbidden", "a zone can resend another zone's restriction only for a day after a restore")
    refuse_retired(ctx, name)
    zone = zone_or_new(ctx, name)
    old = zone.get("restriction", NEVER_RESTRICTED)
    if not _may_be_outdated(ctx, old):
        raise Refused("forbidden", f"the registry was not restored since an operator last decided on zone {name}")
    projects = intersection(old["projects"], sorted({*command["projects"]}))
    if projects == old["projects"]:
        return {"zone": zone, "changed": False, "revision": ctx.head.revision}
    return _save(ctx, command, zone, {**old, "projects": projects, "recovered": True})


def _may_be_outdated(ctx: Context, restriction: Restriction) -> bool:
    """Return whether a restore may have lost a later decision than `restriction`."""
    return ctx.epoch()["epoch"] > max(1, restriction["epoch"])


def _save(ctx: Context, command: RestrictZone | RecoverRestriction, zone: Zone, new: Restriction) -> ZoneRestricted:
    zone["restriction"] = new
    if any("to_zones" not in rule for rule in replication.rules_of(ctx.view).values()):
        replication.begin_pass(ctx)  # these rules choose among the zones that may have a project's images
    return {"zone": zone, "changed": True, "revision": save_zone(ctx, command, zone)["revision"]}
