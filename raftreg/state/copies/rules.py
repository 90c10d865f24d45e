"""The commands that set replication rules and apply them to existing images.

A changed rule applies at once to images that are written. A *pass* applies it to all other images, in bounded steps
that the leader proposes. The position of the pass is in the state, so the next leader continues it.
"""

from __future__ import annotations

from raftreg.state.context import Context, Refused
from raftreg.state.copies.replication import PASS, RULES, begin_pass, plan, rules_of
from raftreg.state.encoding.image_rows import unpack_image
from raftreg.state.encoding.tables import pack
from raftreg.state.images.image_writes import save_changed
from raftreg.state.queries import get_zone
from raftreg.state.schema import ApplyRules, Image, RulesApplied, RuleSet, SetRule
from raftreg.state.servers import changes as servers
from raftreg.state.validators.rule_format import RULES_MAX
from raftreg.state.zones.registration import refuse_retired
from raftreg.state.zones.retirement import read_image_batch


def set_rule(ctx: Context, command: SetRule) -> RuleSet:
    """Create, replace or delete a replication rule, and start applying the change to all images. A repetition changes
    nothing.
    """
    name = command["name"]
    rule = command["rule"]
    rules = dict(rules_of(ctx.view))
    if rules.pop(name, None) == rule:
        return {"name": name, "changed": False, "revision": ctx.head.revision}
    if rule is not None:
        if len(rules) >= RULES_MAX:
            raise Refused("too_many_rules", f"there are {RULES_MAX} rules, which is the most: merge or delete some")
        for zone in (*rule.get("from_zones", ()), *rule.get("to_zones", ())):
            if get_zone(ctx.view, zone) is None:
                message = f"zone {zone} is not registered; `raftreg zone list` has all zones"
                raise Refused("zone_not_found", message, zone=zone)
        for zone in rule.get("to_zones", ()):
            refuse_retired(ctx, zone)
        rules[name] = rule
    ctx.put(RULES, pack(rules))
    begin_pass(ctx)
    revision = ctx.next_revision()
    ctx.record("rule", command, {"name": name, "rule": rule})
    return {"name": name, "changed": True, "revision": revision}


def apply_rules(ctx: Context, command: ApplyRules) -> RulesApplied:
    """Apply the replication rules to the next batch of images, if a pass over all images is running.

    The command also takes one step of any pending re-evaluation of whether servers can be restored.
    """
    number = ctx.row(PASS)
    began_at = ctx.head.revision
    rows, next_number = ([], None) if number is None else read_image_batch(ctx.view, number)
    for packed in rows:
        before = unpack_image(packed)
        image: Image = {**before, "attribute_versions": dict(before["attribute_versions"])}
        plan(ctx, before, image)
        if changed := [name for name in ("replication", "listed_in") if image.get(name) != before.get(name)]:
            save_changed(ctx, command, packed, before, image, changed)
    if next_number is None:
        ctx.delete(PASS)
    else:
        ctx.put(PASS, pack(next_number))
    servers.run_work_step(ctx)
    more = next_number is not None or servers.has_work(ctx.view)
    return {"images": ctx.head.revision - began_at, "more": more, "revision": ctx.head.revision}
