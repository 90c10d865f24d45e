"""`zonegw cache`: manages the cache of image data from other zones."""

import argparse
import json
from pathlib import Path
from typing import Any

from rich.filesize import decimal

from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.service.printing import PlainTable
from zonegw.cli.connection import (
    PIECE_BYTES,
    Commands,
    add_noun,
    add_verb,
    call_gateway,
    exchange,
    format_time,
    load_config,
    show,
)

_EXAMPLES = """\
  zonegw cache list
  zonegw cache pin 0b1c2d3e-0000-4000-8000-00000000000a      keep its data in this zone
  zonegw cache pin 0b1c2d3e-0000-4000-8000-00000000000a --file debian.raw
  zonegw cache unpin 0b1c2d3e-0000-4000-8000-00000000000a
  zonegw cache prefetch 0b1c2d3e-0000-4000-8000-00000000000a
  zonegw cache evict 0b1c2d3e-0000-4000-8000-00000000000a
"""
_VERBS = {
    "pin": "fetch an image's data and keep them until the image is unpinned or deleted",
    "unpin": "allow the cache to evict the image's data again",
    "evict": "remove the image's data from the cache now, unless they are pinned",
    "prefetch": "fetch the image's data in the background",
}
# What happens to data of which no other copy is reachable, by the verbs that can lose them.
_RISKS = {
    "unpin": "Once they are unpinned, the cache evicts them when nothing else frees enough space.",
    "evict": "If no other copy returns, the image's data are lost.",
}


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "cache", summary, _EXAMPLES)
    add_verb(verbs, "list", "list images that are cached, pinned or being fetched", _list)
    for name, text in _VERBS.items():
        verb = add_verb(verbs, name, text, _change)
        verb.add_argument("image", metavar="IMAGE", help="the image's UUID")
        verb.set_defaults(verb=name, file=None)
        if name in _RISKS:
            declare_irreversible(verb)
        if name == "pin":
            verb.add_argument("--file", type=Path, help="take the data from this file, if they match the image's hash")


def _list(arguments: argparse.Namespace) -> int:
    document = call_gateway(arguments, "GET", "/cache")
    title = f"{decimal(document['used_bytes'])} cached, {decimal(document['pinned_bytes'])} pinned"
    table = PlainTable("image", "name", "size", "state", "pinned by", "last used", title=title)
    for row in document["images"]:
        last_used = "" if row["last_used_us"] is None else format_time(row["last_used_us"])
        name = "(deleted)" if row["gone"] else row["name"] or ""
        size = "" if row["bytes"] is None else decimal(row["bytes"])
        state = "only copy" if row.get("only_copy") else row["state"]
        table.add_row(row["image"] or "unknown", name, size, state, row["pinned"] or "", last_used)
    return show(arguments, document, table)


def _seed(arguments: argparse.Namespace) -> int:
    size = arguments.file.stat().st_size if arguments.file.is_file() else ""  # a pipe has no size
    path = f"/cache/{arguments.image}/file?size={size}"
    directory = load_config(arguments).data_dir
    with (
        arguments.file.open("rb") as file,
        exchange(directory, "PUT", path, iter(lambda: file.read(PIECE_BYTES), b"")) as response,
    ):
        document = json.load(response)
    if "error" in document:
        raise RuntimeError(document["error"])
    if document["taken"]:
        outcome = "the file matches its hash, and is pinned in this zone"
    else:
        outcome = "it has a copy in this zone already"
    return show(arguments, document, f"image {document['image']}: {outcome}")


def _change(arguments: argparse.Namespace) -> int:
    if arguments.file is not None:
        return _seed(arguments)
    path = f"/cache/{arguments.image}/{arguments.verb}"
    document = call_gateway(arguments, "POST", path)
    if "loss" in document:
        confirm(arguments, f"Warning: {document['loss']}.", _RISKS[arguments.verb])
        document = call_gateway(arguments, "POST", f"{path}?accept_loss=true")
    return show(arguments, document, _outcome(arguments.verb, document))


def _outcome(verb: str, document: dict[str, Any]) -> str:
    image = document["image"]
    if verb in ("pin", "prefetch"):
        data = (
            f"its data are {document['state']}"
            if document["state"] in ("cached", "stored")
            else "its data are being fetched"
        )
        return f"image {image}{' is pinned' if verb == 'pin' else ''}: {data}"
    return f"image {image} is no longer {'pinned' if verb == 'unpin' else 'cached'}"
