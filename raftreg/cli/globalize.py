"""`raftreg image globalize`: makes images that are listed only in some zones appear in the lists of all zones."""

from __future__ import annotations

import argparse
from collections.abc import AsyncIterator

from raftreg import errors
from raftreg.cli.connection import Commands, WrongUsage, add_command, call_registry, print_result
from raftreg.cli.typed_options import selected_owner
from raftreg.client.arguments import BatchOperation
from raftreg.client.client import Client, new_key
from raftreg.state.schema import Image
from raftreg.state.validators.image_rules import VISIBILITIES

_BATCH_IMAGES = 100


def add(verbs: Commands) -> None:
    parser = add_command(
        verbs,
        "globalize",
        "list images in all zones, instead of only in some",
        _run,
        description="Look-ups by name then find them everywhere, and zones may prefetch the public ones. The command "
        "can be repeated. `raftreg image list --filter listed_in=ZONE` shows the images beforehand, and `raftreg "
        "image update --listed-in ZONE` undoes the change.",
    )
    parser.add_argument("images", nargs="*", metavar="IMAGE", help="an image's number or UUID")
    parser.add_argument("--zone", help="instead of IMAGE: all images whose listed_in names this zone")
    parser.add_argument("--owner", metavar="PROJECT", help="with --zone: only images of this project")
    parser.add_argument("--visibility", choices=VISIBILITIES, help="with --zone: only images with this visibility")


def _run(arguments: argparse.Namespace) -> int:
    if bool(arguments.images) == bool(arguments.zone):
        raise WrongUsage("name either images or --zone ZONE")
    if arguments.images and (arguments.owner or arguments.visibility):
        raise WrongUsage("--owner and --visibility can be used only with --zone")
    count = call_registry(arguments, lambda client: _globalize(client, arguments))
    line = f"{count} more {'image is' if count == 1 else 'images are'} listed in all zones"
    return print_result(arguments, {"images": count}, line)


async def _globalize(client: Client, arguments: argparse.Namespace) -> int:
    count = 0
    async for images in _selected_images(client, arguments):
        operations: list[BatchOperation] = [
            {"op": "update_image", "image": {"number": image["number"]}, "set": {"listed_in": None}, "key": new_key()}
            for image in images
            if "listed_in" in image
        ]
        if not operations:
            continue
        for result in await client.batch(operations):
            if "ok" in result:
                count += 1
            elif result["error"]["code"] != errors.ImageDeleted.code:
                raise errors.refusal(result["error"])
    return count


async def _selected_images(client: Client, arguments: argparse.Namespace) -> AsyncIterator[list[Image]]:
    if arguments.images:
        for image in [await client.get_image(name) for name in arguments.images]:
            yield [image]
        return
    await client.zone(arguments.zone)  # raises for a misspelt zone, which would just match no images
    owner = await selected_owner(client, arguments.owner)
    filters = {"listed_in": arguments.zone, "owner": owner, "visibility": arguments.visibility}
    while True:
        page = await client.list_images(**filters, limit=_BATCH_IMAGES)
        yield page["images"]
        if page["next"] is None:
            return
        filters["marker"] = page["next"]
