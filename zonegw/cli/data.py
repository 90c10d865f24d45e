"""`zonegw data`: checks, repairs and removes the image data in this zone's stores."""

import argparse
import sys
from collections.abc import Iterable
from typing import Any

from rich.filesize import decimal

from raftreg.service.command_line.confirmation import NotConfirmed, confirm, declare_irreversible
from raftreg.service.printing import PlainTable, printable
from raftreg.service.project_ids import respelled
from zonegw.cli import dedup, incomplete, verify
from zonegw.cli.connection import Commands, add_noun, add_verb, call_gateway, format_time, show

_EXAMPLES = """\
  zonegw data verify
  zonegw data incomplete                                          backups that are active, but empty
  zonegw data scrub
  zonegw data convert default                                     after a change of `deduplicate`
  zonegw data extract --directory /srv/images
  zonegw data extract --store s3 0b1c2d3e-0000-4000-8000-00000000000a --output disk.qcow2
  zonegw data orphan list --older-than 48
  zonegw data orphan delete 0123456789abcdef0123456789abcdef
  zonegw data orphan delete --all --older-than 720
  zonegw data deleted list                                        what is retained, why, and until when
  zonegw data deleted purge 0b1c2d3e-0000-4000-8000-00000000000a
  zonegw data deleted purge --project 0b7e54a1d3c84e6e9a2f61c08d4b93f5
  zonegw data deleted release                                     free space during a partition
  zonegw data undelete 0b1c2d3e-0000-4000-8000-00000000000a
  zonegw data remove 0b1c2d3e-0000-4000-8000-00000000000a         a copy that a rule protects
  zonegw data withdraw 0b1c2d3e-0000-4000-8000-00000000000a       an unsafe build, during a partition
"""
_REMOVE = """\
Remove this zone's copy of an image, even if a replication rule protects it. An image's only copy is never removed.
If no zone with another copy can be reached, the command needs a confirmation.

During a partition, this works only for prefetched copies and the zone's own images. The zone may fetch the data again.
To keep tenants from using an image, run `zonegw data withdraw`.
"""
_WITHDRAW = """\
Deactivate an image for the clients of this zone only. This also works during a partition.

Tenants can't boot or download the image, and it doesn't stand in for a newer build. Its data stay. The withdrawal lasts
until --undo, and `zonegw status` lists it. In a group, the command fails if a gateway may still serve the image.

If the image is the current build of its name, no predecessor stands in for it: tenants must choose another image.
"""
_RELEASE = """\
During a partition, remove the data of deleted images without the registry's confirmation.

Data that may be an image's only copy, or that are retained for another reason, are removed only if you confirm that.
"""
_RISK = "An image that another zone has protected meanwhile reappears without its data."
# So many keys fit into a request of the default `limits.json_body_max_bytes`, at 255 characters each.
_KEYS_MAX = 1000


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "data", summary, _EXAMPLES)
    verify.add(verbs)
    incomplete.add(verbs)
    dedup.add(verbs)
    add_verb(verbs, "scrub", "start a scrub now: it finds corrupt data and repairs them from intact copies", _scrub)
    _add_orphan(verbs)
    _add_deleted(verbs)
    undelete = add_verb(verbs, "undelete", "create a new image from a deleted image whose data are retained", _undelete)
    undelete.add_argument("image", metavar="IMAGE", help="UUID of the deleted image")
    remove = add_verb(verbs, "remove", "remove this zone's copy of an image", _remove, description=_REMOVE)
    remove.add_argument("image", metavar="IMAGE", help="the image's UUID")
    declare_irreversible(remove)
    withdraw = add_verb(verbs, "withdraw", "deactivate an image in this zone only", _withdraw, description=_WITHDRAW)
    withdraw.add_argument("image", metavar="IMAGE", help="the image's UUID")
    withdraw.add_argument("--undo", action="store_true", help="end the withdrawal, and serve the image again")


def _add_orphan(verbs: Commands) -> None:
    text = "list and delete orphans: data that belong to no image"
    orphan = verbs.add_parser("orphan", help=text, description=text).add_subparsers(required=True, metavar="VERB")
    listing = add_verb(orphan, "list", "list orphans, with the image that they belonged to, if known", _list_orphans)
    listing.add_argument(
        "--older-than",
        type=float,
        metavar="HOURS",
        help="only orphans older than this; default and minimum: limits.orphan_age_min_h",
    )
    delete = add_verb(orphan, "delete", "delete orphans, by key or by age", _delete)
    delete.add_argument("keys", nargs="*", metavar="KEY", help="a data key from `zonegw data orphan list`")
    delete.add_argument(
        "--all",
        action="store_true",
        help="delete all orphans that are old enough, up to limits.orphans_list_max; needs --older-than",
    )
    delete.add_argument(
        "--older-than",
        type=float,
        metavar="HOURS",
        help="only orphans older than this; minimum: limits.orphan_age_min_h",
    )
    declare_irreversible(delete)


def _add_deleted(verbs: Commands) -> None:
    text = "manage the retained data of deleted images, and of images that a restored registry has lost"
    deleted = verbs.add_parser("deleted", help=text, description=text).add_subparsers(required=True, metavar="VERB")
    add_verb(deleted, "list", "list retained data, with why and until when they are retained", _list_deleted)
    purging = add_verb(deleted, "purge", "remove retained data now", _purge)
    declare_irreversible(purging)
    purge = purging.add_mutually_exclusive_group(required=True)
    purge.add_argument("image", nargs="?", metavar="IMAGE", help="UUID of the deleted image")
    purge.add_argument(
        "--project",
        metavar="ID",
        help="the retained data of this project's deleted images, except the last copies of its servers",
    )
    text = "during a partition, remove the data of deleted images without the registry's confirmation"
    declare_irreversible(add_verb(deleted, "release", text, _release, description=_RELEASE))


def _list_orphans(arguments: argparse.Namespace) -> int:
    document = _find_orphans(arguments)
    return show(arguments, document, _orphan_table(document["orphans"], more=document["more"]))


def _find_orphans(arguments: argparse.Namespace) -> Any:
    hours = arguments.older_than
    return call_gateway(arguments, "GET", "/data/orphans" + ("" if hours is None else f"?older_than_h={hours}"))


def _orphan_table(orphans: list[dict[str, Any]], *, more: bool) -> PlainTable:
    count = f"the first {len(orphans)}" if more else str(len(orphans))
    title = f"{count} orphans, {decimal(sum(row['bytes'] for row in orphans))}"
    table = PlainTable("store", "key", "size", "age", "of image", "name", title=title)
    for row in orphans:
        age = f"{row['age_s'] / 3600:.0f} h"
        table.add_row(row["store"], row["key"], decimal(row["bytes"]), age, row["image"] or "", row["name"] or "")
    return table


def _delete(arguments: argparse.Namespace) -> int:
    if bool(arguments.keys) == arguments.all or (arguments.all and arguments.older_than is None):
        raise RuntimeError("name the keys to delete, or use --all with --older-than HOURS")
    found = _find_orphans(arguments)
    orphans = [row for row in found["orphans"] if arguments.all or row["key"] in arguments.keys]
    keys = arguments.keys or [row["key"] for row in orphans]
    if orphans or (keys and found["more"]):  # otherwise the gateway refuses the keys
        confirm(arguments, f"The data of {len(keys)} keys are deleted.", _orphan_table(orphans, more=found["more"]))
    deleted = []
    for start in range(0, len(keys), _KEYS_MAX):
        body = {"keys": keys[start : start + _KEYS_MAX], "older_than_h": arguments.older_than}
        deleted += call_gateway(arguments, "POST", "/data/orphans/delete", **body)["deleted"]
    size = decimal(sum(row["bytes"] for row in deleted))
    return show(arguments, {"deleted": deleted}, f"{len(deleted)} deleted: {size}")


def _list_deleted(arguments: argparse.Namespace) -> int:
    document = call_gateway(arguments, "GET", "/data/deleted")
    return show(arguments, document, _retained_table(_retained(document).values(), "retained image data"))


def _retained(document: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return all rows of the gateway's list of retained data, by the image's UUID."""
    return {row["image"]: row for part in ("held", "images", "unregistered") for row in document.get(part, ())}


def _retained_table(rows: Iterable[dict[str, Any]], title: str) -> PlainTable:
    table = PlainTable("image", "details", title=title)  # two columns are never split
    for row in rows:
        facts = [
            row["name"],
            decimal(row["size"] or 0),
            f"server {row['server']}" if row.get("server") else None,
            f"made {format_time(row['created_us'])}" if "created_us" in row else None,
            f"deleted {format_time(row['deleted_us'])}" if "deleted_us" in row else "not deleted",
            f"project {row['owner']}",
        ]
        table.add_row(row["image"], f"{_why_retained(row)}. {', '.join(filter(None, facts))}")
    return table


def _why_retained(row: dict[str, Any]) -> str:
    if not row.get("has_data", True):
        return "only a record: the data are missing"
    period = f"retention period: {row.get('left_s', 0) / 3600:.1f} h left"
    if row.get("is_last"):
        period = f"then {period}"
    reasons = [
        period if why["name"] == "retention_period" and "left_s" in row else f"{why['label']}, until {why['until']}"
        for why in row["reasons"]
    ]
    return "; ".join(reasons) or "about to be removed"


def _release(arguments: argparse.Namespace) -> int:
    held = call_gateway(arguments, "GET", "/data/deleted")["held"]
    risky = [row for row in held if not row["safe"] or any(why["name"] != "unconfirmed" for why in row["reasons"])]
    is_confirmed = False
    if risky:
        try:
            confirm(arguments, _retained_table(risky, "data that may be the only copies"), _RISK)
            is_confirmed = True
        except NotConfirmed:
            print("These data stay, and only the others are released. --yes releases them too.", file=sys.stderr)
    document = call_gateway(arguments, "POST", "/data/deleted/release", confirmed=is_confirmed)
    lines = [f"released: {_count_and_size(document['released'])}"]
    if document["held"]:
        lines.append(f"retained: {_count_and_size(document['held'])}")
    return show(arguments, document, *lines)


def _count_and_size(rows: list[dict[str, Any]]) -> str:
    return f"{len(rows)} images, {decimal(sum(row['size'] for row in rows))}"


def _scrub(arguments: argparse.Namespace) -> int:
    text = (
        "the scrub of this gateway and of shared stores has begun; `zonegw status` shows corruption that is not "
        "repaired"
    )
    return show(arguments, call_gateway(arguments, "POST", "/data/scrub"), text)


def _undelete(arguments: argparse.Namespace) -> int:
    document = call_gateway(arguments, "POST", f"/data/deleted/{arguments.image}/undelete")
    return show(arguments, document, f"image {document['image']} has the data of {document['undeleted_from']}")


def _purge(arguments: argparse.Namespace) -> int:
    if arguments.image is not None:
        retained = _retained(call_gateway(arguments, "GET", f"/data/deleted?image={arguments.image}"))
        _confirm_purge(arguments, [row for uuid, row in retained.items() if uuid == arguments.image.lower()])
        document = call_gateway(arguments, "POST", f"/data/deleted/{arguments.image}/purge")
        line = f"the data of image {document['image']} are being removed"
        if document.get("is_last"):
            line += f"; it was the last copy of server {printable(str(document['server']))}"
        return show(arguments, document, line)
    trash = call_gateway(arguments, "GET", "/data/deleted")["images"]
    rows = [row for row in trash if row["owner"] == arguments.project]
    if not rows:
        meant = respelled(arguments.project)
        if meant and any(row["owner"] == meant for row in trash):  # too dangerous to guess
            raise RuntimeError(f"no deleted image of {arguments.project!r} is retained here; did you mean {meant}?")
        raise RuntimeError("no deleted image of this project is retained here: see `zonegw data deleted list`")
    chosen = [row for row in rows if not row.get("is_last")]
    _confirm_purge(arguments, chosen)
    purged = [call_gateway(arguments, "POST", f"/data/deleted/{row['image']}/purge") for row in chosen]
    line = f"the data of {len(purged)} images are being removed; {len(rows) - len(purged)} last copies stay"
    return show(arguments, {"purged": purged}, line)


def _confirm_purge(arguments: argparse.Namespace, rows: list[dict[str, Any]]) -> None:
    if rows:
        confirm(arguments, _retained_table(rows, "data that can't be undeleted afterwards"))


def _remove(arguments: argparse.Namespace) -> int:
    path = f"/data/copies/{arguments.image}/remove"
    document = call_gateway(arguments, "POST", path)
    if "loss" in document:
        confirm(arguments, document["loss"])
        document = call_gateway(arguments, "POST", f"{path}?accept_loss=true")
    line = f"the copy in {', '.join(document['stores'])} is being removed; a replication rule may create it again"
    return show(arguments, document, line)


def _withdraw(arguments: argparse.Namespace) -> int:
    document = call_gateway(arguments, "POST", "/data/withdrawals", image=arguments.image, withdrawn=not arguments.undo)
    if arguments.undo:
        return show(arguments, document, f"image {document['image']} is no longer withdrawn in this zone")
    line = f"image {document['image']} is withdrawn in this zone; to withdraw it everywhere, deactivate it"
    return show(arguments, document, line)
