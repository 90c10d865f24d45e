"""The two ends of a take-over: `zonegw glance finish` and `undo`. Both can be interrupted and repeated."""

from zonegw.takeover.documents import UNDER_WAY, WITH_DATA
from zonegw.takeover.gateway import Gateway, batches
from zonegw.takeover.glance import Glance
from zonegw.takeover.importing import withdraw
from zonegw.takeover.report import Report
from zonegw.takeover.verifying import Verification
from zonegw.takeover.witness import Witness

FREEZE = "freeze"
"""The ID of the problem that Glance is not frozen."""


def prove_complete(glance: Glance, gateway: Gateway, report: Report) -> None:
    """Report all that would be missing if Glance were stopped now."""
    if not glance.is_frozen:
        advice = f"freeze it as the guide says, and import again; if no client can reach it, use --waive {FREEZE}"
        report.problem(FREEZE, f"Glance still takes writes, which this zone would lack: {advice}")
    Verification(glance, gateway, report, is_last=True).run()


def look_alone(gateway: Gateway, report: Report) -> None:
    """Report what the zone can tell without Glance."""
    report.problem("Glance", "it was not compared, so what it got or changed since the last import is missing here")
    states = gateway.states()
    uuids = [uuid for uuid, state in states.items() if state != "deleted"]
    for uuid, here in zip(uuids, gateway.each("show", uuids), strict=True):
        image = here["image"] or {"status": None}
        if image["status"] in (*WITH_DATA, *UNDER_WAY) and "stores" not in image and image["size"] != 0:
            report.problem(uuid, f"it is {image['status']} without data")
        report.problem(uuid, *here.get("data_problems", ()))
    Witness(gateway, report).without_glance(states)


def finish(gateway: Gateway, report: Report, *, dry_run: bool) -> None:
    """Make the borrowed data the zone's own. An object passes to the image that it is named after, and only if no
    other image has it: deleting the one would leave the other without data."""
    gateway.ask("settle")
    if not dry_run:
        gateway.ask("finished")
    lent = {name for image in gateway.listed("catalogue") for name in image["named_after_others"]}
    for batch in batches(gateway.listed("unfinished")):
        items = [one | {"is_lent": one["uuid"].lower() in lent} for one in batch]
        for one, result in zip(batch, gateway.each("finish", items, dry_run=dry_run), strict=True):
            report.add(one["uuid"], result)
            report.problem(one["uuid"], *result.get("problems", ()))
    gateway.ask("settle")


def undo(gateway: Gateway, report: Report, *, force: bool, dry_run: bool) -> None:
    """Withdraw all images of the take-over; without `force`, none if users have changed one. Those that were here
    before Glance had them stay, and a later pass will find them."""
    states = gateway.states()
    staying = {one["uuid"] for one in gateway.listed("unfinished") if one.get("exported")}
    for uuid, state in states.items():
        if state != "imported" and not force:
            advice = "so nothing was undone: run `zonegw glance export --delete` first, or give that up with --force"
            report.failed(uuid, f"{state}_here", f"it was {state} here, {advice}")
    if not report.problems:
        withdraw(gateway, report, [uuid for uuid in states if uuid not in staying], force=force, dry_run=dry_run)
        gateway.ask("settle")
