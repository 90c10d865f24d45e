"""`raftreg image`: shows and changes the metadata of images. Their data go through the zones' gateways."""

from __future__ import annotations

import argparse
from typing import Any

from raftreg import errors
from raftreg.cli import distribution, globalize, history
from raftreg.cli.connection import (
    Commands,
    WrongUsage,
    add_command,
    add_key,
    add_noun,
    call_registry,
    count,
    fields_table,
    format_time,
    more_line,
    pair,
    print_result,
    rows_table,
)
from raftreg.cli.typed_options import add_exact, assigned_owner, selected_owner
from raftreg.client.arguments import UpdateOptions
from raftreg.client.client import Client, ImagePage
from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.service.printing import printable
from raftreg.state.images.listing import BETWEEN, EQUAL, SORT_KEYS
from raftreg.state.schema import Image
from raftreg.state.validators.image_rules import CONTAINER_FORMATS, DISK_FORMATS, PROPERTY_PREFIX, VISIBILITIES

_EXAMPLES = """\
  raftreg image list --visibility public --sort name:asc --limit 20
  raftreg image list --filter disk_format=raw --filter size_min=1000000000 --filter tag=stable --sort size:desc
  raftreg image show 4711 --json
  raftreg image history 4711
  raftreg image create --name cirros --disk-format qcow2 --container-format bare --property os_distro=cirros --tag test
  raftreg image update 4711 --name cirros-0.6 --remove-property os_distro --tag stable --remove-tag test
  raftreg image update 4711 --unprotected
  raftreg image globalize --zone fra --visibility private
  raftreg image delete 0b1c2d3e-0000-4000-8000-00000000000a
  raftreg image lost --owner demo
  raftreg image distribution
  raftreg image distribution "Debian 13" --zone fra --zone ams --wait 30m
"""
_COLUMNS = ("number", "uuid", "name", "status", "visibility", "owner", "home_zone", "size")
_LOST_COLUMNS = ("number", "uuid", "name", "status", "owner", "size", "held_by")
_TEXTS = ("name", "owner", "visibility", "disk_format", "container_format")
_NUMBERS = ("min_disk", "min_ram")


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "image", summary, _EXAMPLES)
    _add_list(verbs)
    show = add_command(verbs, "show", "show an image, by number or UUID", _show)
    show.add_argument("image", metavar="IMAGE", help="the image's number or UUID")
    history.add(verbs)
    _add_create(verbs)
    _add_update(verbs)
    globalize.add(verbs)
    distribution.add(verbs)
    _add_delete(verbs)
    lost = add_command(
        verbs,
        "lost",
        "list images whose data is in no live zone",
        _lost,
        description="The list has active and deactivated images, oldest first. The column `held by` names the zones "
        "with the data: the images are available again when these zones are reachable. If the column is empty, the "
        "data is lost, or is only on the disks of a retired zone.",
    )
    lost.add_argument("--owner", help="only the images of this project")
    lost.add_argument("--limit", type=count, default=50, metavar="N", help="show at most N images; default 50")
    lost.add_argument("--marker", type=count, metavar="NUMBER", help="the last image of the previous page")


def _add_list(verbs: Commands) -> None:
    listing = add_command(verbs, "list", "list a page of images, newest first", _list)
    for name in ("owner", "visibility", "name", "status", "home-zone"):
        listing.add_argument(f"--{name}", help=f"only images with this {name.replace('-', ' ')}")
    listing.add_argument(
        "--filter",
        action="append",
        default=[],
        type=pair,
        metavar="NAME=VALUE",
        help=f"filter by an exact value of {', '.join(EQUAL)} or properties.NAME; or a bound, NAME_min or NAME_max, of "
        f"{', '.join(BETWEEN)} (times in microseconds since 1970); may be repeated",
    )
    listing.add_argument(
        "--sort", default="created_at:desc", metavar="KEY[:asc|:desc]", help=f"sort by one of {', '.join(SORT_KEYS)}"
    )
    listing.add_argument("--limit", type=int, default=50, help="show at most this many images; default 50")
    listing.add_argument("--marker", type=int, help="number of the last image of the previous page")


def _add_create(verbs: Commands) -> None:
    create = add_command(
        verbs,
        "create",
        "create an image without data",
        _create,
        description="The image is queued until its data is uploaded through a gateway.",
    )
    create.add_argument("--id", metavar="UUID", help="the image's UUID; default: a new UUID")
    create.add_argument(
        "--home-zone", metavar="ZONE", help="the zone that can change the image during a partition; default: none"
    )
    _add_attributes(create)
    create.add_argument("--tag", action="append", default=[], metavar="TAG", help="add this tag; may be repeated")


def _add_update(verbs: Commands) -> None:
    update = add_command(
        verbs,
        "update",
        "change attributes of an image",
        _update,
        description="With --base-version, and for changes of tags, the command fails if the same attribute was changed "
        "since: show the image again first. --deactivate and a narrower --visibility are exempt.",
    )
    update.add_argument("image", metavar="IMAGE", help="the image's number or UUID")
    _add_attributes(update)
    update.add_argument(
        "--remove-property", action="append", default=[], metavar="NAME", help="remove this property; may be repeated"
    )
    update.add_argument("--tag", action="append", default=[], metavar="TAG", help="add this tag; may be repeated")
    update.add_argument(
        "--remove-tag", action="append", default=[], metavar="TAG", help="remove this tag; may be repeated"
    )
    update.add_argument(
        "--listed-in", action="append", metavar="ZONE", help="list the image only in this zone; may be repeated"
    )
    status = update.add_mutually_exclusive_group()
    status.add_argument(
        "--deactivate",
        dest="status",
        action="store_const",
        const="deactivated",
        help="forbid downloads, except by administrators",
    )
    status.add_argument("--reactivate", dest="status", action="store_const", const="active", help="allow downloads")
    status.add_argument(
        "--requeue",
        dest="status",
        action="store_const",
        const="queued",
        help="reset the status to queued, after an upload that Glance never finished",
    )
    update.add_argument(
        "--base-version",
        type=count,
        metavar="VERSION",
        help="fail if an attribute to change was changed after this version of the image; --deactivate and a narrower "
        "--visibility are exempt",
    )
    update.add_argument(
        "--force",
        action="store_true",
        help="has no effect: operators and clients can change an image even if its home zone is unreachable",
    )


def _add_attributes(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--name", help="the image's name")
    parser.add_argument("--owner", metavar="PROJECT", help="the ID of the project that owns the image")
    add_exact(parser, "take the ID of --owner literally, including dashes and capitals")
    parser.add_argument("--visibility", help=", ".join(VISIBILITIES))
    parser.add_argument("--disk-format", metavar="FORMAT", help=", ".join(sorted(DISK_FORMATS)))
    parser.add_argument("--container-format", metavar="FORMAT", help=", ".join(sorted(CONTAINER_FORMATS)))
    parser.add_argument("--min-disk", type=int, metavar="GB", help="the disk size that a server needs")
    parser.add_argument("--min-ram", type=int, metavar="MB", help="the memory that a server needs")
    for attribute, (yes, no), help_text in (
        ("protected", ("protected", "unprotected"), "the image can't be deleted"),
        ("os_hidden", ("hidden", "unhidden"), "gateways don't list the image by default"),
    ):
        group = parser.add_mutually_exclusive_group()
        group.add_argument(f"--{yes}", dest=attribute, action="store_const", const=True, help=help_text)
        group.add_argument(f"--{no}", dest=attribute, action="store_const", const=False, help=f"undo --{yes}")
    parser.add_argument(
        "--property",
        action="append",
        default=[],
        type=pair,
        metavar="NAME=VALUE",
        help="set this property; may be repeated",
    )
    add_key(parser)


def _add_delete(verbs: Commands) -> None:
    delete = add_command(
        verbs,
        "delete",
        "delete an image",
        _delete,
        description="A new image can't reuse its number or UUID. A protected image must be unprotected first.",
    )
    delete.add_argument("image", metavar="IMAGE", help="the image's number or UUID")
    delete.add_argument(
        "--force",
        action="store_true",
        help="has no effect: operators and clients can delete an image even if its home zone is unreachable",
    )
    add_key(delete)
    declare_irreversible(delete)


def _list(arguments: argparse.Namespace) -> int:
    page = call_registry(arguments, lambda client: _listed_page(client, arguments))
    return print_result(arguments, page, rows_table(_COLUMNS, page["images"]), more_line("--marker", page["next"]))


async def _listed_page(client: Client, arguments: argparse.Namespace) -> ImagePage:
    names = ("owner", "visibility", "name", "status", "home_zone", "sort", "marker")
    filters = {name: getattr(arguments, name) for name in names}
    for name, value in arguments.filter:
        filters[name] = [*filters.get(name, []), value] if name == "tag" else value
    filters["owner"] = await selected_owner(client, filters["owner"])
    return await _full_page(client, filters, arguments.limit)


async def _full_page(client: Client, filters: dict[str, Any], limit: int) -> ImagePage:
    """Fetch up to `limit` images that match the filters. That may take several requests, as pages can be short."""
    images: list[Image] = []
    marker = filters["marker"]
    while True:
        filters |= {"marker": marker, "limit": limit - len(images)}
        page = await client.list_images(**filters)
        images += page["images"]
        marker = page["next"]
        if marker is None or len(images) >= limit:
            return {"images": images, "next": marker}


def _lost(arguments: argparse.Namespace) -> int:
    page = call_registry(arguments, lambda client: _lost_page(client, arguments))
    table = rows_table(_LOST_COLUMNS, ({**image, "held_by": ", ".join(_holders(image))} for image in page["images"]))
    return print_result(arguments, page, table, more_line("--marker", page["next"]))


async def _lost_page(client: Client, arguments: argparse.Namespace) -> ImagePage:
    """Fetch up to --limit images whose data are in no live zone."""
    owner = await selected_owner(client, arguments.owner)
    filters = {"lost": True, "owner": owner, "sort": "created_at:asc", "marker": arguments.marker}
    return await _full_page(client, filters, arguments.limit)


def _holders(image: Image) -> list[str]:
    """Return the zones that have an image's data."""
    active = [location["zone"] for location in image["locations"] if location["status"] == "active"]
    return sorted({zone for zone in active if zone is not None})


def _show(arguments: argparse.Namespace) -> int:
    return _print(arguments, call_registry(arguments, lambda client: client.get_image(arguments.image)))


def _create(arguments: argparse.Namespace) -> int:
    return _print(arguments, call_registry(arguments, lambda client: _send_create(client, arguments)))


async def _send_create(client: Client, arguments: argparse.Namespace) -> Image:
    fields = {
        "uuid": None if arguments.id is None else arguments.id.lower(),
        "home_zone": arguments.home_zone,
        "attributes": _attributes(arguments) | await _owner(client, arguments),
        "properties": dict(arguments.property),
        "tags": arguments.tag,
    }
    given = {name: value for name, value in fields.items() if value is not None}
    return await client.create_image(key=arguments.key, **given)


def _update(arguments: argparse.Namespace) -> int:
    wanted = _attributes(arguments)
    wanted |= {PROPERTY_PREFIX + name: value for name, value in arguments.property}
    if arguments.status is not None:
        wanted["status"] = arguments.status
    if arguments.listed_in:
        wanted["listed_in"] = arguments.listed_in
    unset = [PROPERTY_PREFIX + name for name in arguments.remove_property]
    if not (wanted or unset or arguments.tag or arguments.remove_tag):
        raise WrongUsage("there is nothing to change; use for example --name NAME (raftreg image update --help)")
    if arguments.key is not None and (arguments.tag or arguments.remove_tag):
        raise WrongUsage("a change of tags can't be repeated with --key; repeat it without --key")
    return _print(arguments, call_registry(arguments, lambda client: _send_update(client, arguments, wanted, unset)))


async def _send_update(
    client: Client, arguments: argparse.Namespace, wanted: dict[str, Any], unset: list[str]
) -> Image:
    """Update the image and return it. To change tags, the image is read first, since the API replaces them all."""
    wanted |= await _owner(client, arguments)
    base_version = arguments.base_version
    tags = bool(arguments.tag or arguments.remove_tag)
    if tags:
        image = await client.get_image(arguments.image)
        base_version = base_version or image["version"]
        kept = [tag for tag in image["tags"] if tag not in arguments.remove_tag]
        wanted["tags"] = list(dict.fromkeys([*kept, *arguments.tag]))
    more: UpdateOptions = {"force": True} if arguments.force else {}
    try:
        return await client.update_image(
            arguments.image, wanted, unset=unset, base_version=base_version, key=arguments.key, **more
        )
    except errors.OutcomeUnknown:
        if tags:
            # A retry reads the new tags, so that its request differs, and the same key would be refused.
            raise errors.OutcomeUnknown(
                "no response: the tags may have been changed; repeat the same command"
            ) from None
        raise


def _delete(arguments: argparse.Namespace) -> int:
    confirm(arguments, call_registry(arguments, lambda client: _loss_by_delete(client, arguments.image)))
    deleted = call_registry(
        arguments, lambda client: client.delete_image(arguments.image, force=arguments.force, key=arguments.key)
    )
    return print_result(arguments, deleted, f"image {deleted['number']} ({deleted['uuid']}) was deleted")


async def _loss_by_delete(client: Client, ref: str) -> str | None:
    """Describe the data that a delete of the image removes; None if it never had any."""
    try:
        image = await client.get_image(ref)
    except errors.ImageDeleted:  # the command is repeated with --key
        return None
    zones = sorted({zone for location in image["locations"] if (zone := location["zone"])})
    if not (zones or image["size"]):
        return None
    subject = printable(f"Image {image['number']} ({image['name']}) of project {image['owner']}")
    if not zones:
        return f"{subject} is in no store, but a zone that is unreachable may have its last data in a cache."
    return (
        f"{subject} has {image['size']} bytes of data in {', '.join(zones)}. They are removed, at the latest when "
        "their retention period ends."
    )


def _attributes(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the image attributes that were given as command-line options."""
    values = {name: getattr(arguments, name) for name in (*_TEXTS, *_NUMBERS, "protected", "os_hidden")}
    return {name: value for name, value in values.items() if value is not None}


async def _owner(client: Client, arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the attribute `owner` as --owner is meant, or nothing if the option is missing or literal."""
    if arguments.owner is None or arguments.exact:
        return {}
    return {"owner": await assigned_owner(client, arguments.owner)}


def _print(arguments: argparse.Namespace, image: Image) -> int:
    times = {"created_at": format_time(image["created_at"]), "updated_at": format_time(image["updated_at"])}
    return print_result(arguments, image, fields_table({**image, **times}))
