"""`raftreg project`: what projects own, and their quotas."""

from __future__ import annotations

import argparse
from collections import Counter
from typing import Any

from raftreg.cli.connection import (
    Commands,
    WrongUsage,
    add_command,
    add_key,
    add_noun,
    ask,
    count,
    fields_table,
    more_line,
    print_result,
    rows_table,
)
from raftreg.client.client import Client
from raftreg.state.schema import Project

_EXAMPLES = """\
  raftreg project list --limit 20
  raftreg project usage --zone fra                 who uses the disks of a zone
  raftreg project show demo --json
  raftreg project set demo --images 500 --bytes 2000000000000
  raftreg project set demo --bytes none            remove the limit
"""
_COLUMNS = ("project", "images", "images_max", "bytes", "bytes_max")
_NO_LIMIT = "none"
_PAGE_ROWS = 1000


def add(commands: Commands) -> None:
    verbs = add_noun(commands, "project", "show what projects own, and set quotas", _EXAMPLES)
    listing = add_command(verbs, "list", "projects that own images or have a quota", _list)
    listing.add_argument("--after", metavar="PROJECT", help="the last project of the page before")
    listing.add_argument("--limit", type=count, default=50, metavar="N", help="the most projects to show; default 50")
    usage = add_command(
        verbs,
        "usage",
        "the projects with the most image data",
        _usage,
        description="`bytes` counts each copy but those of replication rules. With --zone, all images that have data "
        "in that zone are read, and all their copies there count. "
        "Caches and staged data are not included: `zonegw status --json` has them.",
    )
    usage.add_argument("--zone", metavar="ZONE", help="default: all zones")
    usage.add_argument("--limit", type=count, default=20, metavar="N", help="the most projects to show; default 20")
    show = add_command(verbs, "show", "what a project owns, and its quota", _show)
    show.add_argument("project", metavar="PROJECT")
    setting = add_command(
        verbs,
        "set",
        "set a project's quota",
        _set,
        description="A limit without option is not changed. A project that already owns more keeps its images, but "
        "can't add any.",
    )
    setting.add_argument("project", metavar="PROJECT")
    setting.add_argument("--images", type=_limit, metavar="N", help=f"the most images, or {_NO_LIMIT}")
    setting.add_argument("--bytes", type=_limit, metavar="N", help=f"the most bytes of all copies, or {_NO_LIMIT}")
    add_key(setting)


def _limit(text: str) -> int | str:
    if text == _NO_LIMIT:
        return text
    if not (text.isascii() and text.isdecimal() and int(text[:17]) < 2**53):
        raise argparse.ArgumentTypeError(f"{text!r} must be a whole number of 0 or more, or {_NO_LIMIT}")
    return int(text)


def _list(arguments: argparse.Namespace) -> int:
    page = ask(arguments, lambda client: client.projects(after=arguments.after, limit=arguments.limit))
    return print_result(arguments, page, rows_table(_COLUMNS, page["projects"]), more_line("--after", page["next"]))


def _usage(arguments: argparse.Namespace) -> int:
    zone = arguments.zone
    rows = ask(arguments, lambda client: _of_all_zones(client) if zone is None else _of_zone(client, zone))
    largest = sorted(rows, key=lambda row: (-row["bytes"], -row["images"]))[: arguments.limit]
    return print_result(arguments, {"projects": largest}, rows_table(("project", "images", "bytes"), largest))


async def _of_all_zones(client: Client) -> list[dict[str, Any]]:
    page = await client.projects(limit=_PAGE_ROWS)
    projects = page["projects"]
    while page["next"] is not None:
        page = await client.projects(after=page["next"], limit=_PAGE_ROWS)
        projects += page["projects"]
    return [{"project": row["project"], "images": row["images"], "bytes": row["bytes"]} for row in projects]


async def _of_zone(client: Client, zone: str) -> list[dict[str, Any]]:
    """Raises NotFound for a zone that is not registered."""
    await client.zone(zone)
    images: Counter[str | None] = Counter()
    sizes: Counter[str | None] = Counter()
    marker = None
    while True:
        page = await client.list_images(data_zone=zone, marker=marker, limit=_PAGE_ROWS)
        for image in page["images"]:
            copies = sum(at["zone"] == zone and at["status"] == "active" for at in image["locations"])
            images[image["owner"]] += 1
            sizes[image["owner"]] += copies * (image["size"] or 0)
        if (marker := page["next"]) is None:
            return [{"project": owner, "images": images[owner], "bytes": sizes[owner]} for owner in images]


def _show(arguments: argparse.Namespace) -> int:
    return _print(arguments, ask(arguments, lambda client: client.project(arguments.project)))


def _set(arguments: argparse.Namespace) -> int:
    if arguments.images is None and arguments.bytes is None:
        raise WrongUsage("set a limit with --images or --bytes")
    return _print(arguments, ask(arguments, lambda client: _changed(client, arguments)))


async def _changed(client: Client, arguments: argparse.Namespace) -> Project:
    """Set the quota. The API replaces both limits, so the project is read first."""
    before = await client.project(arguments.project)
    return await client.set_quota(
        arguments.project,
        images_max=_chosen(arguments.images, before["images_max"]),
        bytes_max=_chosen(arguments.bytes, before["bytes_max"]),
        key=arguments.key,
    )


def _chosen(limit: int | str | None, before: int | None) -> int | None:
    if limit is None:
        return before
    return limit if isinstance(limit, int) else None


def _print(arguments: argparse.Namespace, project: Project) -> int:
    table = fields_table({name: "no limit" if value is None else value for name, value in project.items()})
    return print_result(arguments, project, table)
