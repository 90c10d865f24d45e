"""`raftreg rule`: which images also live in other zones, and whether they do."""

from __future__ import annotations

import argparse
import shlex
import sys
from typing import Any, cast

from rich.filesize import decimal

from raftreg import errors
from raftreg.cli.connection import (
    UNITS_S,
    Commands,
    WrongUsage,
    add_command,
    add_key,
    add_noun,
    ask,
    count,
    duration_s,
    moment,
    pair,
    print_result,
    rows_table,
)
from raftreg.client.client import Client
from raftreg.state.rule_format import FIELDS
from raftreg.state.schema import Image, Rule

_EXAMPLES = """\
  raftreg rule set backups --property image_type=backup --from fra --to ams --keep 7d
  raftreg rule set gold --tag gold --copies 2      in two zones, whichever they are
  raftreg rule list                                each rule, and how many images lack their copies
  raftreg rule missing backups                     those images
  raftreg rule cost                                bytes uploaded against bytes stored and sent
  raftreg rule delete gold                         its copies stay
"""
_SET = """\
Create or replace a rule. It holds for existing images too, and the gateways make the copies by themselves.

An image must be from one of the zones, belong to one of the projects, and have all properties and tags; without any
of these options the rule covers all images. Each of them, and --to, may be repeated. It needs feature level 4.
"""
_APPLYING = "The rules are still being applied to existing images: this is not complete yet."
_OPTIONS = {"from_zones": "--from", "projects": "--project", "tags": "--tag", "to_zones": "--to"}
_COSTS = {
    "uploaded": "dedup_uploaded_bytes", "stored": "dedup_stored_bytes", "copied_in": "copied_image_bytes",
    "on_the_link": "copied_link_bytes",
}  # fmt: skip


def add(commands: Commands) -> None:
    verbs = add_noun(commands, "rule", "keep copies of images in other zones", _EXAMPLES)
    setting = add_command(verbs, "set", "create or replace a replication rule", _set, description=_SET)
    option = setting.add_argument
    option("name", metavar="NAME")
    option("--from", dest="from_zones", action="append", metavar="ZONE", help="images with this home zone")
    option("--project", dest="projects", action="append", metavar="ID", help="images of this project")
    option("--property", dest="properties", action="append", type=pair, metavar="NAME=VALUE", help="images with it")
    option("--tag", dest="tags", action="append", metavar="TAG", help="images with this tag")
    option("--to", dest="to_zones", action="append", metavar="ZONE", help="they also live in this zone")
    option("--copies", type=count, metavar="N", help="they live in N zones, their own included; --to limits the choice")
    option("--store", metavar="NAME", help="the data store of the copies; default: each zone's default one")
    option("--keep", dest="keep_s", type=_delay_s, metavar="TIME", help="keep a copy so long after a delete: 12h, 7d")
    add_key(setting)
    add_command(verbs, "list", "the rules, with the number of images that lack a copy", _list)
    missing = add_command(verbs, "missing", "the images that lack a copy, the oldest first", _missing)
    missing.add_argument("name", metavar="NAME")
    missing.add_argument("--limit", type=count, default=1000, metavar="N", help="the most images; default 1000")
    add_command(
        verbs, "cost", "bytes uploaded against bytes stored and sent, by zone", _cost,
        description="`uploaded` is the size of the images in a zone's deduplicating stores, and `stored` what they "
        "take. `copied in` is the size of all images that it has ever copied, and `on the link` what that took.",
    )  # fmt: skip
    deleting = add_command(verbs, "delete", "delete a rule; its copies stay as long as their images", _delete)
    deleting.add_argument("name", metavar="NAME")
    add_key(deleting)


def _delay_s(text: str) -> int:
    """Backup tools take `--keep 7` for seven backups. Seven seconds would protect none."""
    if (seconds := duration_s(text)) and text.isdigit():
        raise argparse.ArgumentTypeError(f"add a unit: {text}d for days, or h, m or s")
    return seconds


def _set(arguments: argparse.Namespace) -> int:
    rule = {name: value for name in FIELDS if (value := getattr(arguments, name)) is not None}
    if "to_zones" not in rule and "copies" not in rule:
        raise WrongUsage("say where the images live: --to ZONE, or --copies 2")
    if "properties" in rule:
        rule["properties"] = dict(arguments.properties)
        if len(rule["properties"]) < len(set(arguments.properties)):
            raise WrongUsage("no image has two values of one property: set a rule for each")
    if "copies" in rule:
        zones = sum("retired" not in zone for zone in ask(arguments, lambda client: client.zones()).values())
        if rule["copies"] > zones:
            print(
                f"warning: copies will be missing until there are {rule['copies']} zones, not {zones}", file=sys.stderr
            )
    done = ask(arguments, lambda client: client.set_rule(arguments.name, cast(Rule, rule), key=arguments.key))
    line = f"rule {done['name']} is {'set' if done['changed'] else 'unchanged'}; see `raftreg rule list`"
    return print_result(arguments, done, line)


def _delete(arguments: argparse.Namespace) -> int:
    done = ask(arguments, lambda client: client.set_rule(arguments.name, None, key=arguments.key))
    if not done["changed"]:
        raise errors.NotFound(f"there is no rule {done['name']}; see `raftreg rule list`", code="rule_not_found")
    return print_result(arguments, done, f"rule {done['name']} is deleted; its copies stay as long as their images")


def _list(arguments: argparse.Namespace) -> int:
    report = ask(arguments, lambda client: client.rules())
    rows = [
        {
            **sums, "rule": name, "size": decimal(sums["bytes"]), "their_size": decimal(sums["missing_bytes"]),
            "oldest": None if sums["oldest_missing_s"] is None else _age(sums["oldest_missing_s"]),
        }
        for name, sums in report["rules"].items()
    ]  # fmt: skip
    table = rows_table(("rule", "images", "size", "missing", "their_size", "oldest"), rows)
    options = [f"{name}: {_options(sums['rule'])}" for name, sums in report["rules"].items()]
    return print_result(arguments, report, table, *options, _APPLYING if report["applying"] else None)


def _age(seconds: float) -> str:
    unit = next((unit for unit in "dhm" if seconds >= 2 * UNITS_S[unit]), "s")
    return f"{int(seconds // UNITS_S[unit])}{unit}"


def _options(rule: Rule) -> str:
    """Return the options of `rule set` that make this rule."""
    fields: dict[str, Any] = {**rule}
    given = [("--property", f"{name}={value}") for name, value in rule.get("properties", {}).items()]
    given += [(option, value) for name, option in _OPTIONS.items() for value in fields.get(name, ())]
    given += [(f"--{name}", str(fields[name])) for name in ("copies", "store") if name in rule]
    if keep_s := rule.get("keep_s"):
        unit = next(unit for unit in "dhms" if keep_s % UNITS_S[unit] == 0)
        given.append(("--keep", f"{keep_s // UNITS_S[unit]}{unit}"))
    return " ".join(
        f"{option} {shlex.quote(value) if value.isprintable() else ascii(value)}" for option, value in given
    )


def _missing(arguments: argparse.Namespace) -> int:
    found = ask(arguments, lambda client: _first_missing(client, arguments.name, arguments.limit))
    rows = [
        row | {"since": moment(row["since"]), "is_in": " ".join(row["is_in"]) or "no zone"}
        | {"waits_for": " ".join(row["waits_for"]) or "a further zone"}
        for row in found["images"]
    ]  # fmt: skip
    table = rows_table(("uuid", "name", "owner", "since", "is_in", "waits_for"), rows)
    more = "There are more: raise --limit." if found["more"] else None
    return print_result(arguments, found, table, more, _APPLYING if found["applying"] else None)


async def _first_missing(client: Client, name: str, limit: int) -> dict[str, Any]:
    found: dict[str, Any] = {"images": [], "more": False, "applying": (await client.rules())["applying"]}
    async for image in client.missing_copies(name):
        if len(found["images"]) == limit:
            return found | {"more": True}
        found["images"].append(_row(image, name))
    return found


def _row(image: Image, rule: str) -> dict[str, Any]:
    named = {at["zone"] for at in image["locations"] if at["zone"]} | image["replication"]["zones"].keys()
    holders = {at["zone"] for at in image["locations"] if at["zone"] and at["status"] == "active"}
    return {
        "uuid": image["uuid"], "number": image["number"], "name": image["name"], "owner": image["owner"],
        "size": image["size"], "since": image["replication"]["rules"][rule], "is_in": sorted(holders),
        "waits_for": sorted(named - holders),
    }  # fmt: skip


def _cost(arguments: argparse.Namespace) -> int:
    activity = ask(arguments, lambda client: client.request("GET", "overview"))["activity"]
    if activity is None:
        raise errors.Unavailable("the registry's leader has not answered; try again")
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
