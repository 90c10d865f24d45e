"""Completes or reverts a migration from Glance: `zonegw glance finish` and `undo`. Both are safe to repeat."""

from zonegw.takeover.documents import UNDER_WAY, WITH_DATA
from zonegw.takeover.gateway import Gateway, batches
from zonegw.takeover.glance import Glance
from zonegw.takeover.importing import withdraw
from zonegw.takeover.report import Report
from zonegw.takeover.unclaimed_objects import UnclaimedObjects
from zonegw.takeover.verifying import Verification

FREEZE = "freeze"
"""The ID, for reports and `--waive`, of the problem that Glance still accepts writes."""


def prove_complete(glance: Glance, gateway: Gateway, report: Report) -> None:
    """Compare this zone with Glance, and report everything that would be missing if Glance were stopped now."""
    if not glance.is_frozen:
        advice = f"freeze it as the guide says, and import again; if no client can reach it, use --waive {FREEZE}"
        report.problem(FREEZE, f"Glance still accepts writes, which this zone would lack: {advice}")
    Verification(glance, gateway, report, is_last=True).run()


def verify_without_glance(gateway: Gateway, report: Report) -> None:
    """Report the problems of the migration that this zone can detect without contacting Glance."""
    report.problem("Glance", "it was not compared, so what it got or changed since the last import is missing here")
    states = gateway.states()
    uuids = [uuid for uuid, state in states.items() if state != "deleted"]
    for uuid, here in zip(uuids, gateway.request_batched("show", uuids), strict=True):
        image = here["image"] or {"status": None}
        if image["status"] in (*WITH_DATA, *UNDER_WAY) and "stores" not in image and image["size"] != 0:
            report.problem(uuid, f"it is {image['status']} without data")
        report.problem(uuid, *here.get("data_problems", ()))
    UnclaimedObjects(gateway, report).check_without_glance(states)


def finish(gateway: Gateway, report: Report, *, dry_run: bool) -> None:
    """Complete the migration by making this zone the owner of the objects that it has borrowed from Glance's stores.

    An object passes to the image that it is named after, and only if no other image uses it. Otherwise deleting one
    image would leave the other without data.
    """
    gateway.request("settle")
    if not dry_run:
        gateway.request("finished")
    lent = {name for image in gateway.list_all("catalogue") for name in image["named_after_others"]}
    for batch in batches(gateway.list_all("unfinished")):
        items = [entry | {"is_lent": entry["uuid"].lower() in lent} for entry in batch]
        for entry, result in zip(batch, gateway.request_batched("finish", items, dry_run=dry_run), strict=True):
            report.add(entry["uuid"], result)
            report.problem(entry["uuid"], *result.get("problems", ()))
    gateway.request("settle")


def undo(gateway: Gateway, report: Report, *, force: bool, dry_run: bool) -> None:
    """Revert an unfinished migration: remove its images from the catalogue.

    Nothing is removed if users have changed or deleted any of them, unless `force` is set or those problems are waived.
    Images that were exported from here to Glance stay, and a later import will find them.
    """
    states = gateway.states()
    staying = {entry["uuid"] for entry in gateway.list_all("unfinished") if entry.get("exported")}
    for uuid, state in states.items():
        if state != "imported" and not force:
            advice = "so nothing was undone: run `zonegw glance export --delete` first, or discard that with --force"
            report.failed(uuid, f"{state}_here", f"it was {state} here, {advice}")
        elif state == "changed" and uuid not in staying:
            report.lose(uuid, "the changes that were made here are discarded")
    if not report.problems:
        withdraw(gateway, report, [uuid for uuid in states if uuid not in staying], force=force, dry_run=dry_run)
        gateway.request("settle")
