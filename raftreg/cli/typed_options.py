"""Normalizes the values of options for rules and projects: splits lists, and corrects spaces and capitals.

A tag, a property or a project ID may really have a comma, a space or a capital. So a value that the registry knows as
it was typed is never changed, and each change is reported.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Collection
from typing import Any, cast

from raftreg.cli.connection import WrongUsage, quoted
from raftreg.cli.progress import bar
from raftreg.cli.rule_words import Option, selectors
from raftreg.client.client import Client
from raftreg.service import mistakes
from raftreg.service.handwritten_files import plain
from raftreg.service.human_values import keystone_form
from raftreg.service.project_ids import assigned_id, respelled, selected_id
from raftreg.state.schema import Image, Project, Rule
from raftreg.state.validators.rule_format import FIELDS


def add_exact(
    parser: argparse.ArgumentParser,
    help_text: str = "take values literally, including commas, spaces, dashes and capitals",
) -> None:
    parser.add_argument("--exact", action="store_true", help=help_text)


def project_id(text: str) -> str:
    return keystone_form(text) or plain(text).strip()


def is_in_use(project: Project) -> bool:
    """Return whether a project owns an image or has a quota. The registry returns an empty row for any other ID."""
    return bool(project["images"]) or project["images_max"] is not None or project["bytes_max"] is not None


async def selected_owner(client: Client, typed: str | None) -> str | None:
    """Return the project that the filter --owner selects, or None without that option."""
    return None if typed is None else selected_id(typed, await _spellings_in_use(client, typed))


async def assigned_owner(client: Client, typed: str) -> str:
    """Return the project to which --owner gives an image, and print a warning if the ID may be misspelt."""
    known = await _spellings_in_use(client, typed)
    with mistakes.printed("raftreg"):
        return assigned_id("--owner", typed, known)


async def _spellings_in_use(client: Client, typed: str) -> list[str]:
    """Return which of a UUID's typed form and Keystone's form are in use. Sends no request if they are equal."""
    meant = respelled(typed)
    if meant is None:
        return []
    return [spelling for spelling in (typed, meant) if is_in_use(await client.project(spelling))]


async def first_image(client: Client, option: Option) -> Image | None:
    """Return any image that matches a --tag, --property or --project option, or None."""
    name = {"--tag": "tag", "--project": "owner"}.get(option.flag, f"properties.{option.name}")
    filters: dict[str, Any] = {name: option.value}
    marker = None
    with bar(f"looking for {option}"):
        while True:
            page = await client.list_images(**filters, marker=marker, limit=1)
            marker = page["next"]
            if page["images"] or marker is None:
                return next(iter(page["images"]), None)


async def read_rule(
    client: Client, arguments: argparse.Namespace, old: Rule | None, zones: Collection[str]
) -> tuple[Rule, list[str]]:
    """Build a rule from the options of `rule set`; return it with notes on normalized values. Raises WrongUsage."""
    rule: dict[str, Any] = {name: value for name in FIELDS if (value := getattr(arguments, name)) is not None}
    for field in {"from_zones", "to_zones"} & rule.keys():
        names = [name for text in rule[field] for name in _items(text, r"[,;\s]")]
        rule[field] = [*dict.fromkeys(zone_named(name, zones) for name in names)]
    typed = [Option("--project", "", text) for text in rule.pop("projects", ())]
    typed += [Option("--tag", "", text) for text in rule.pop("tags", ())]
    typed += [Option("--property", *pair) for pair in rule.pop("properties", ())]
    options = []
    notes = []
    for option in typed:
        meant = normalize_option(option)
        is_literal = meant == [option] or arguments.exact or option in selectors(old or {})
        if is_literal or await first_image(client, option):
            options.append(option)
        else:
            options += meant
            notes.append(f"{option} is read as {' '.join(map(str, meant))}; --exact takes it literally.")
    for flag, name, value in dict.fromkeys(options):
        if flag != "--property":
            rule.setdefault(f"{flag.removeprefix('--')}s", []).append(value)
        elif rule.setdefault("properties", {}).setdefault(name, value) != value:
            raise WrongUsage(f"no image has two values of one property, {quoted(name)}: set a rule for each")
    return cast(Rule, rule), notes


def _items(text: str, separator: str = "[,;]") -> list[str]:
    """Split an option's value, such as "a,b", into its items.

    If all items are empty, the value itself is returned as the only item. Otherwise the rule would lose this filter,
    and could cover all images.
    """
    items = [part.strip() for part in re.split(separator, plain(text))]
    return [item for item in items if item] or [text]


def zone_named(name: str, zones: Collection[str]) -> str:
    alike = [zone for zone in zones if zone.lower() == name.lower()]
    return alike[0] if len(alike) == 1 else name


def normalize_option(option: Option) -> list[Option]:
    """Return the normalized options for a --tag, --project or --property, with lists split and spaces stripped."""
    flag, name, value = option
    if flag == "--tag":
        return [Option(flag, "", tag) for tag in _items(value)]
    if flag == "--project":
        # A project's name may contain spaces, so split at spaces only if all parts are IDs.
        parts = (item.split() if all(map(keystone_form, item.split())) else [item] for item in _items(value))
        return [Option(flag, "", project_id(project) or project) for part in parts for project in part] or [option]
    pairs = [item.partition("=") for item in _items(f"{name}={value}")]
    if not all(key.strip() and equals for key, equals, _ in pairs):
        pairs = [(plain(name), "=", plain(value))]
    return [Option(flag, key.strip() or key, text.strip()) for key, _, text in pairs]
