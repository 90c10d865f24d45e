"""`raftreg project`: shows the usage of projects, and sets their quotas."""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

from raftreg.cli.connection import (
    Commands,
    WrongUsage,
    add_command,
    add_key,
    add_noun,
    call_registry,
    count,
    fields_table,
    more_line,
    print_result,
    print_warnings,
    quoted,
    rows_table,
)
from raftreg.cli.rule_mistakes import PROJECT_NAME, project_of
from raftreg.cli.rule_words import Option
from raftreg.cli.typed_options import add_exact, first_image, is_in_use, project_id
from raftreg.client.client import Client
from raftreg.service.human_values import counted, keystone_form, size_bytes, size_in_words
from raftreg.service.mistakes import nearest
from raftreg.state.schema import Project

_EXAMPLES = """\
  raftreg project list --limit 20
  raftreg project usage --zone fra                 which projects use a zone's storage
  raftreg project show demo --json
  raftreg project set demo --images 500 --bytes 2TB
  raftreg project set demo --bytes none            remove the limit
"""
_COLUMNS = ("project", "images", "images_max", "bytes", "bytes_max")
_NO_LIMIT = "none"
_NO_LIMITS = (_NO_LIMIT, "unlimited", "no limit")
_PAGE_ROWS = 1000


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "project", summary, _EXAMPLES)
    listing = add_command(verbs, "list", "list projects that own images or have a quota", _list)
    listing.add_argument("--after", metavar="PROJECT", help="the last project of the previous page")
    listing.add_argument("--limit", type=count, default=50, metavar="N", help="show at most N projects; default 50")
    usage = add_command(
        verbs,
        "usage",
        "list the projects with the most image data",
        _usage,
        description="`bytes` counts all copies except the extra ones from replication rules and prefetching. With "
        "--zone, all images that have data in that zone are read, and all their copies there count. Caches and staged "
        "data are not included: `zonegw status --json` shows them.",
    )
    usage.add_argument("--zone", metavar="ZONE", help="count only the data in this zone; default: all zones")
    usage.add_argument("--limit", type=count, default=20, metavar="N", help="show at most N projects; default 20")
    show = add_command(verbs, "show", "show what a project owns, and its quota", _show)
    show.add_argument("project", metavar="PROJECT", help="the project's ID")
    setting = add_command(
        verbs,
        "set",
        "set a project's quota",
        _set,
        description="A limit that you don't specify stays unchanged. A project that already owns more keeps its "
        "images, but can't exceed that limit any further.",
    )
    setting.add_argument("project", metavar="PROJECT", help="the project's ID")
    setting.add_argument("--images", type=_limit, metavar="N", help=f"the maximum number of images, or {_NO_LIMIT}")
    setting.add_argument(
        "--bytes",
        type=_size_limit,
        metavar="SIZE",
        help="the maximum total size of the project's image data, without the extra copies from replication rules "
        f"and prefetching: 2TB, 500GiB, or {_NO_LIMIT}",
    )
    setting.add_argument("--dry-run", action="store_true", help="show what would change, but change nothing")
    add_exact(setting)
    add_key(setting)


def _limit(text: str) -> int | str:
    text = text.strip()
    if text.lower() in _NO_LIMITS:
        return _NO_LIMIT
    if not (text.isascii() and text.isdecimal() and int(text[:17]) < 2**53):
        raise argparse.ArgumentTypeError(f"{text!r} must be a whole number of 0 or more, or {_NO_LIMIT}")
    return int(text)


def _size_limit(text: str) -> int | str:
    try:
        return _NO_LIMIT if text.strip().lower() in _NO_LIMITS else size_bytes(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{error}; {_NO_LIMIT} removes the limit") from None


def _list(arguments: argparse.Namespace) -> int:
    page = call_registry(arguments, lambda client: client.projects(after=arguments.after, limit=arguments.limit))
    return print_result(arguments, page, rows_table(_COLUMNS, page["projects"]), more_line("--after", page["next"]))


def _usage(arguments: argparse.Namespace) -> int:
    zone = arguments.zone
    rows = call_registry(
        arguments, lambda client: _usage_in_all_zones(client) if zone is None else _usage_in_zone(client, zone)
    )
    largest = sorted(rows, key=lambda row: (-row["bytes"], -row["images"]))[: arguments.limit]
    return print_result(arguments, {"projects": largest}, rows_table(("project", "images", "bytes"), largest))


async def _pages(client: Client) -> AsyncIterator[list[Project]]:
    after = None
    while True:
        page = await client.projects(after=after, limit=_PAGE_ROWS)
        yield page["projects"]
        if (after := page["next"]) is None:
            return


async def _usage_in_all_zones(client: Client) -> list[dict[str, Any]]:
    return [
        {"project": row["project"], "images": row["images"], "bytes": row["bytes"]}
        async for page in _pages(client)
        for row in page
    ]


async def _usage_in_zone(client: Client, zone: str) -> list[dict[str, Any]]:
    """Return the number and size of each project's images with data in a zone. Raises NotFound for an unknown zone."""
    await client.zone(zone)
    images: Counter[str | None] = Counter()
    sizes: Counter[str | None] = Counter()
    marker = None
    while True:
        page = await client.list_images(data_zone=zone, marker=marker, limit=_PAGE_ROWS)
        for image in page["images"]:
            copies = sum(location["zone"] == zone and location["status"] == "active" for location in image["locations"])
            images[image["owner"]] += 1
            sizes[image["owner"]] += copies * (image["size"] or 0)
        if (marker := page["next"]) is None:
            return [{"project": owner, "images": images[owner], "bytes": sizes[owner]} for owner in images]


def _show(arguments: argparse.Namespace) -> int:
    project = call_registry(arguments, lambda client: _find_project(client, arguments.project))
    table = fields_table({name: "no limit" if value is None else value for name, value in project.items()})
    return print_result(arguments, project, table)


async def _find_project(client: Client, typed: str, *, exact: bool = False) -> Project:
    """Return the project whose ID the user has typed.

    Spaces, capitals and dashes in the ID are normalized, unless `exact` is set or the registry knows the ID as typed.
    """
    project = await client.project(typed)
    meant = project_id(typed) or typed
    return project if exact or is_in_use(project) or meant == typed else await client.project(meant)


def _set(arguments: argparse.Namespace) -> int:
    if arguments.images is None and arguments.bytes is None:
        raise WrongUsage("set a limit with --images or --bytes")
    done = call_registry(arguments, lambda client: _set_quota(client, arguments))
    name = quoted(done["project"])
    lines = []
    if done["project"] != arguments.project:
        lines.append(f"{quoted(arguments.project)} is read as {name}; --exact takes it literally.")
    lines.append(f"the quota of project {name} {'would be' if arguments.dry_run else 'is'} set")
    for what in ("images", "bytes"):
        new, old = (_amount(what, limits[f"{what}_max"]) for limits in (done, done["before"]))
        change = "as before" if done[f"{what}_max"] == done["before"][f"{what}_max"] else f"before: {old}"
        lines.append(f"limit of {what}: {new}; {change}. It uses {_amount(what, done[what])}.")
    print_warnings(done["warnings"])
    return print_result(arguments, done, *lines, "dry run: nothing was changed" if arguments.dry_run else None)


def _amount(what: str, number: int | None) -> str:
    if number is None:
        return "no limit"
    return counted(number, "image") if what == "images" else size_in_words(number)


async def _set_quota(client: Client, arguments: argparse.Namespace) -> dict[str, Any]:
    """Set a project's quota, unless --dry-run is given, and return the old and new limits with any warnings.

    The API replaces both limits, so the project is read first.
    """
    before = await _find_project(client, arguments.project, exact=arguments.exact)
    name = before["project"]
    images_max = _new_limit(arguments.images, before["images_max"])
    bytes_max = _new_limit(arguments.bytes, before["bytes_max"])
    warnings = [] if before["images"] else [f"project {quoted(name)} owns no image{await _advice(client, name)}"]
    after: dict[str, Any] = {**before, "images_max": images_max, "bytes_max": bytes_max}
    if not arguments.dry_run:
        after = {**await client.set_quota(name, images_max=images_max, bytes_max=bytes_max, key=arguments.key)}
    above = [
        what for what in ("images", "bytes") if after[f"{what}_max"] is not None and after[what] > after[f"{what}_max"]
    ]
    warnings += [
        f"the project is above its limit of {what}: it keeps its images, but can't add {what}" for what in above
    ]
    limits = {"images_max": before["images_max"], "bytes_max": before["bytes_max"]}
    return after | {"before": limits, "above": above, "dry_run": arguments.dry_run, "warnings": warnings}


async def _advice(client: Client, typed: str) -> str:
    """Return a hint, such as "Did you mean ...?", to append to the warning that a project owns no image."""
    if keystone_form(typed) is None:
        for name in dict.fromkeys((typed, typed.lower())):
            image = await first_image(client, Option("--property", PROJECT_NAME, name))
            project = None if image is None else project_of(image)
            if project not in (None, typed):
                return f": that is a project's name, and quotas need the ID. Did you mean {quoted(project or '')}?"
    near = None
    async for page in _pages(client):
        near = nearest(typed, [row["project"] for row in page if row["images"]] + ([near] if near else []))
    if near is not None:
        return f". Did you mean {quoted(near)}?"
    return "" if keystone_form(typed) else ". If that is its name, `openstack project show NAME` prints its ID"


def _new_limit(limit: int | str | None, before: int | None) -> int | None:
    if limit is None:
        return before
    return limit if isinstance(limit, int) else None
