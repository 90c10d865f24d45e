"""`zonegw data verify`: finds corrupt or missing image data by comparing them with their sha512."""

import argparse
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from uuid import UUID

from zonegw.cli.connection import Commands, add_verb, call_gateway, download, show
from zonegw.cli.export import documents, verified

_DESCRIPTION = """\
Read the image data of this zone at full speed, and compare them with their sha512.

The gateway must be running. In a group, run it at each gateway. If data are corrupt or missing, the exit status is 1,
and the gateway begins a scrub. The scrub repairs them if another gateway or zone has an intact copy. Otherwise `raftreg
image lost` lists the image. The retained copies of deleted images are not read: `zonegw data scrub` checks them.
"""


def add(verbs: Commands) -> None:
    verify = add_verb(verbs, "verify", "compare image data with their sha512", _verify, description=_DESCRIPTION)
    verify.add_argument("image", metavar="IMAGE", nargs="?", type=UUID, help="an image's UUID; default: all images")


def _verify(arguments: argparse.Namespace) -> int:
    intact = 0
    corrupt = []
    for document in _chosen(arguments):
        for copy in document["copies"]:
            try:
                deque(verified(download(arguments, f"/salvage/{copy['store']}/{copy['key']}"), copy), maxlen=0)
                intact += 1
            except RuntimeError as error:
                place = {"image": document["uuid"], "store": copy["store"], "key": copy["key"]}
                corrupt.append({**place, "why": str(error)})
    if corrupt:
        with suppress(RuntimeError):  # A group without a leader refuses this, but the result must still be printed.
            call_gateway(arguments, "POST", "/data/scrub")
    problems = (f"image {copy['image']}: {copy['why']}" for copy in corrupt)
    summary = f"copies intact: {intact}, corrupt or missing: {len(corrupt)}"
    show(arguments, {"intact": intact, "damaged": corrupt}, *problems, summary)
    return 1 if corrupt else 0


def _chosen(arguments: argparse.Namespace) -> Iterator[dict[str, Any]]:
    image: UUID | None = arguments.image
    if image is None:
        yield from documents(arguments, everything=True)
        return
    after = f"&after={UUID(int=image.int - 1)}" if image.int else ""
    page = call_gateway(arguments, "GET", f"/salvage?all=true{after}")
    found = [document for document in page["images"] if document["uuid"] == str(image) and document["copies"]]
    if not found:
        raise RuntimeError(f"this zone has no data of image {image}; `raftreg image show` lists its locations")
    yield from found
