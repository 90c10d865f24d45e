"""`raftreg rule`: manages the rules that replicate images to other zones, and shows which copies are missing."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from rich.filesize import decimal

from raftreg import errors
from raftreg.cli import rule_cover, rule_words
from raftreg.cli.connection import (
    UNITS_S,
    Commands,
    WrongUsage,
    add_command,
    add_key,
    add_noun,
    call_registry,
    count,
    duration_s,
    format_time,
    pair,
    print_result,
    print_warnings,
    quoted,
    rows_table,
)
from raftreg.cli.typed_options import add_exact, read_rule
from raftreg.cli.unreachable_zones import describe_unreachable, find_unreachable
from raftreg.client.client import Client
from raftreg.model import retention
from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.service.human_values import counted, duration_in_words, listed
from raftreg.service.mistakes import nearest
from raftreg.state.schema import Image, Rule, RuleReport
from raftreg.state.validators.rule_format import KEEP_S_MAX

_EXAMPLES = """\
  raftreg rule set backups --property image_type=backup --from fra --to ams
  raftreg rule set gold --tag gold --copies 2      keep the images in any two zones
  raftreg rule set gold --tag gold --to ams,lon --keep '2 weeks' --dry-run
  raftreg rule list                                each rule, and how many images lack their copies
  raftreg rule missing backups                     the images that lack a copy
  raftreg rule cost                                bytes uploaded, compared with bytes stored and sent
  raftreg rule delete gold                         existing copies remain
"""
_SET = """\
Create or replace a rule. It applies to existing images too, and the gateways make the copies automatically.

The rule covers an image that is from one of the given zones, belongs to one of the given projects, and has all given
properties and tags. Without these filters, it covers all images. Each filter, and --to, may be repeated or take a list:
a,b.

The command reads all images to count those that the rule covers, and warns of each option that matches none.
It asks for a confirmation if backups of servers would lose their only rule, or get a shorter --keep.
"""
_APPLYING = "The rules are still being applied to existing images: this report is not complete yet."
_DRY_RUN = "dry run: nothing was changed"
_COSTS = {
    "uploaded": "dedup_uploaded_bytes",
    "stored": "dedup_stored_bytes",
    "copied_in": "copied_image_bytes",
    "on_the_link": "copied_link_bytes",
}


class _Plan(NamedTuple):
    """A change of one rule: its status `before`, and the new `rule`. None stands for no rule.

    `counts` is the result of `count_cover`, or empty with --no-count. `remarks` are further fields of the output.
    """

    before: RuleReport | None
    rule: Rule | None
    counts: dict[str, rule_cover.Count]
    remarks: dict[str, list[str]]


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "rule", summary, _EXAMPLES)
    setting = add_command(verbs, "set", "create or replace a replication rule", _set, description=_SET)
    option = setting.add_argument
    option("name", metavar="NAME", help="the rule to create or replace")
    option("--from", dest="from_zones", action="append", metavar="ZONE", help="images with this home zone")
    option("--project", dest="projects", action="append", metavar="ID", help="images of this project")
    option(
        "--property",
        dest="properties",
        action="append",
        type=pair,
        metavar="NAME=VALUE",
        help="images with this property",
    )
    option("--tag", dest="tags", action="append", metavar="TAG", help="images with this tag")
    option("--to", dest="to_zones", action="append", metavar="ZONE", help="copy the images to this zone")
    option(
        "--copies",
        type=count,
        metavar="N",
        help="keep the images in N zones, including their home zone; --to lists the zones to choose from",
    )
    option(
        "--store",
        type=str.strip,
        metavar="NAME",
        help="the data store for the copies; default: each zone's default store, or its store for backups",
    )
    option(
        "--keep",
        dest="keep_s",
        type=_retention_s,
        metavar="TIME",
        help="retention period of a copy after its image is deleted: 12h, 30d, or 0 for none; default 7d",
    )
    add_exact(setting)
    add_command(verbs, "list", "list the rules, with the number of images that lack a copy", _list)
    missing = add_command(verbs, "missing", "list the images that lack a copy, the longest waiting first", _missing)
    missing.add_argument("name", metavar="NAME", help="the rule's name")
    missing.add_argument("--limit", type=count, default=1000, metavar="N", help="show at most N images; default 1000")
    add_command(
        verbs,
        "cost",
        "compare bytes uploaded with bytes stored and sent, by zone",
        _cost,
        description="`uploaded` is the size of the images in a zone's deduplicating stores, and `stored` is the space "
        "that they use. `copied in` is the size of all images that the zone has ever copied, and `on the link` is the "
        "traffic that this caused.",
    )
    deleting = add_command(verbs, "delete", "delete a rule; its copies remain until their images are deleted", _delete)
    deleting.add_argument("name", metavar="NAME", help="the rule's name")
    for command in (setting, deleting):
        command.add_argument("--dry-run", action="store_true", help="show what would change, but change nothing")
        command.add_argument(
            "--no-count",
            action="store_true",
            help="don't count the covered images, which takes minutes for millions of images",
        )
        add_key(command)
        declare_irreversible(command)


def _retention_s(text: str) -> int:
    """Parse the retention period of --keep into seconds, for argparse.

    Any value but 0 needs a unit: other backup tools read `--keep 7` as seven backups, and seven seconds protect
    nothing.
    """
    seconds = duration_s(text)
    if seconds and not any(map(str.isalpha, text)):
        raise argparse.ArgumentTypeError(f"add a unit: {seconds}d for days, or h, m or s")
    if seconds > KEEP_S_MAX:
        raise argparse.ArgumentTypeError(f"the longest retention period is {KEEP_S_MAX // 86_400}d")
    return seconds


def _set(arguments: argparse.Namespace) -> int:
    if arguments.to_zones is None and arguments.copies is None:
        raise WrongUsage("the rule needs a destination for the copies: --to ZONE, or --copies 2")
    done = _apply(arguments, call_registry(arguments, lambda client: _plan_set(client, arguments)))
    name = done["name"]
    rule = done["rule"]
    old = done["replaces"]
    if not done["changed"]:
        outcome = "is unchanged"
    elif arguments.dry_run:
        outcome = "would be set"
    else:
        outcome = "is set"
    lines = [*done["notes"], f"rule {name} {outcome}: {rule_words.in_words(rule)}"]
    if "covers" in done:
        lines.append(f"It covers {rule_cover.in_words(done['covers'])}.")
    if old not in (None, rule):
        lines += [f"It replaces: {rule_words.in_words(old)}", *_losses(done), *rule_words.changes(old, rule)]
    print_warnings(done["warnings"])
    return print_result(arguments, done, *lines, _DRY_RUN if arguments.dry_run else "See `raftreg rule list`.")


async def _plan_set(client: Client, arguments: argparse.Namespace) -> _Plan:
    name = arguments.name
    zones = await client.zones()
    reports = (await client.rules())["rules"]
    before = reports.pop(name, None)
    old = before["rule"] if before else None
    rule, notes = await read_rule(client, arguments, old, zones)
    warnings = await client.check_rule(name, rule)  # before the count, so that a refusal comes at once
    present = sum("retired" not in zone for zone in zones.values())
    if rule.get("copies", 0) > present:
        warnings.append(f"copies will be missing until there are {rule['copies']} zones, not {present}")
    counts: dict[str, rule_cover.Count] = {}
    if not arguments.no_count:
        counts, mistakes = await rule_cover.check_cover(client, old, rule, _rules_in(reports))
        warnings += mistakes
    return _Plan(before, rule, counts, {"notes": notes, "warnings": warnings})


def _rules_in(reports: Mapping[str, RuleReport]) -> list[Rule]:
    return [report["rule"] for report in reports.values()]


def _apply(arguments: argparse.Namespace, plan: _Plan) -> dict[str, Any]:
    """Make a planned change once the user has accepted what it costs, unless this is a dry run. Return the result."""
    old = plan.before["rule"] if plan.before else None
    done: Mapping[str, Any] = {"name": arguments.name, "changed": old != plan.rule, "revision": None}
    if not arguments.dry_run:
        confirm(arguments, *_lost_protection(plan))
        done = call_registry(arguments, lambda client: client.set_rule(arguments.name, plan.rule, key=arguments.key))
    return {**done, "dry_run": arguments.dry_run, "rule": plan.rule, "replaces": old, **plan.counts, **plan.remarks}


def _lost_protection(plan: _Plan) -> Iterator[str]:
    """Yield a sentence for each way in which a change weakens the protection of servers' backups.

    No change removes a copy at once. But rotation does, and a copy that was not made in time can't be made later.
    Without counts, any image of the rule may be a backup.
    """
    if plan.before is None or not plan.before["images"]:
        return
    counts = plan.counts
    uncounted = f"up to {counted(plan.before['images'], 'image')}"
    if counts["leaves_without_rule"]["servers"] if counts else plan.rule is None:
        affected = rule_cover.in_words(counts["leaves_without_rule"]) if counts else uncounted
        yield f"No rule will cover {affected}. Their later backups get no copy, and would be lost with their zone."
    before_s = retention.period_s(plan.before["rule"])
    has_backups = not counts or counts["covered_before"]["servers"]
    if plan.rule is not None and has_backups and retention.period_s(plan.rule) < before_s:
        affected = rule_cover.in_words(counts["covered_before"]) if counts else uncounted
        yield (
            f"The rule covers {affected}. After a delete, their later copies stay for "
            f"{duration_in_words(retention.period_s(plan.rule))} instead of {duration_in_words(before_s)}; --keep sets "
            "that period."
        )


def _losses(done: Mapping[str, Any]) -> Iterator[str]:
    if "leaves" not in done:
        return
    before, leaves, alone = (rule_cover.in_words(done[n]) for n in ("covered_before", "leaves", "leaves_without_rule"))
    if not done["leaves"]["images"]:
        yield f"The old rule covered {before}. No image loses its coverage."
    else:
        yield f"The old rule covered {before}. {leaves} lose this coverage; of those, no other rule covers {alone}."


def _delete(arguments: argparse.Namespace) -> int:
    plan, others = call_registry(arguments, lambda client: _plan_delete(client, arguments))
    done = _apply(arguments, plan)
    if not done["changed"]:
        similar = nearest(arguments.name, others)
        advice = f"did you mean {similar}?" if similar else "see `raftreg rule list`"
        raise errors.NotFound(f"there is no rule {quoted(arguments.name)}; {advice}", code="rule_not_found")
    outcome = "would be deleted" if arguments.dry_run else "is deleted"
    lines = [f"rule {done['name']} {outcome}; its copies stay as long as their images"]
    if done["replaces"] is not None:  # not after a repetition with --key
        lines += [f"The rule was: {rule_words.in_words(done['replaces'])}", *_losses(done)]
    return print_result(arguments, done, *lines, _DRY_RUN if arguments.dry_run else None)


async def _plan_delete(client: Client, arguments: argparse.Namespace) -> tuple[_Plan, list[str]]:
    """Return the plan to delete a rule, and the names of the other rules."""
    reports = (await client.rules())["rules"]
    before = reports.pop(arguments.name, None)
    counts = {}
    if before is not None and not arguments.no_count:
        counts = await rule_cover.count_cover(client, before["rule"], None, _rules_in(reports), None)
    return _Plan(before, None, counts, {}), [*reports]


def _list(arguments: argparse.Namespace) -> int:
    report = call_registry(arguments, _report)
    rows = [
        {
            **sums,
            "rule": name,
            "size": decimal(sums["bytes"]),
            "their_size": decimal(sums["missing_bytes"]),
            "oldest": None if sums["oldest_missing_s"] is None else _age(sums["oldest_missing_s"]),
        }
        for name, sums in report["rules"].items()
    ]
    table = rows_table(("rule", "images", "size", "missing", "their_size", "oldest"), rows)
    lines = [line for name, sums in report["rules"].items() for line in _remarks(name, sums)]
    applying = _APPLYING if report["applying"] else None
    return print_result(arguments, report, table, *lines, *describe_unreachable(report["zones_away"]), applying)


async def _report(client: Client, only: str | None = None) -> dict[str, Any]:
    """Return the registry's report on replication rules, extended with the unreachable zones.

    Among those zones, the ones that a rule names come first. If `only` names a rule, just its zones get this priority.
    """
    report = await client.rules()
    zones = await client.zones()
    retired = {name for name, zone in zones.items() if "retired" in zone}
    rules = {}
    named = set()
    for name, sums in report["rules"].items():
        sources = sums["rule"].get("from_zones", [])
        rules[name] = {**sums, "sources_retired": bool(sources) and retired.issuperset(sources)}
        if only in (None, name):
            named |= {*sources, *sums["rule"].get("to_zones", ())}
    return {**report, "rules": rules, "zones_away": find_unreachable(zones, named)}


def _remarks(name: str, sums: Mapping[str, Any]) -> Iterator[str]:
    yield f"{name}: {rule_words.as_options(sums['rule'])}"
    if sums["sources_retired"]:
        sources = sums["rule"]["from_zones"]
        are = f"zones {listed(sources)} are" if len(sources) > 1 else f"zone {sources[0]} is"
        yield f"{name}: {are} retired, so the rule covers no new backup. Set it again with another --from."
    if empty := sums["without_data"]:
        yield (
            f"{name}: it counts {counted(empty, 'empty snapshot')} of volume-backed servers, whose data are in Cinder "
            "and are NOT protected. See `raftreg server list --state volumes`."
        )


def _age(seconds: float) -> str:
    unit = next((unit for unit in "dhm" if seconds >= 2 * UNITS_S[unit]), "s")
    return f"{int(seconds // UNITS_S[unit])}{unit}"


def _missing(arguments: argparse.Namespace) -> int:
    report = call_registry(arguments, lambda client: _first_missing(client, arguments.name, arguments.limit))
    rows = [
        row
        | {"since": format_time(row["since"]), "is_in": " ".join(row["is_in"]) or "no zone"}
        | {"waits_for": " ".join(row["waits_for"]) or "a further zone"}
        for row in report["images"]
    ]
    table = rows_table(("uuid", "name", "owner", "since", "is_in", "waits_for"), rows)
    more = "More images lack a copy: raise --limit." if report["more"] else None
    applying = _APPLYING if report["applying"] else None
    return print_result(arguments, report, table, more, *describe_unreachable(report["zones_away"]), applying)


async def _first_missing(client: Client, name: str, limit: int) -> dict[str, Any]:
    report = await _report(client, name)
    result = {"images": [], "more": False, "applying": report["applying"], "zones_away": report["zones_away"]}
    async for image in client.missing_copies(name):
        if len(result["images"]) == limit:
            return result | {"more": True}
        result["images"].append(_row(image, name))
    return result


def _row(image: Image, rule: str) -> dict[str, Any]:
    named = {location["zone"] for location in image["locations"] if location["zone"]} | image["replication"][
        "zones"
    ].keys()
    holders = {
        location["zone"] for location in image["locations"] if location["zone"] and location["status"] == "active"
    }
    return {
        "uuid": image["uuid"],
        "number": image["number"],
        "name": image["name"],
        "owner": image["owner"],
        "size": image["size"],
        "since": image["replication"]["rules"][rule],
        "is_in": sorted(holders),
        "waits_for": sorted(named - holders),
    }


def _cost(arguments: argparse.Namespace) -> int:
    activity = call_registry(arguments, lambda client: client.request("GET", "overview"))["activity"]
    if activity is None:
        raise errors.Unavailable("the registry's leader has not responded; try again")
    costs = {
        zone["zone"]: {name: zone["report"] and zone["report"].get(field) for name, field in _COSTS.items()}
        for zone in activity["zones"]
        if not zone["retired"]
    }
    rows = [
        {"zone": zone} | {name: "unknown" if size is None else decimal(size) for name, size in sizes.items()}
        for zone, sizes in costs.items()
    ]
    more = f"These are the first {len(activity['zones'])} zones; the gateways' metrics have all."
    is_cut = activity["zones_registered"] > len(activity["zones"])
    return print_result(arguments, {"zones": costs}, rows_table(("zone", *_COSTS), rows), more if is_cut else None)
