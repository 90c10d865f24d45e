"""The two ends of a take-over: `zonegw glance finish` and `undo`. Both can be interrupted and repeated."""

from zonegw.takeover.gateway import Gateway, batches
from zonegw.takeover.importing import withdraw
from zonegw.takeover.report import Report


def finish(gateway: Gateway, report: Report, *, dry_run: bool) -> None:
    """Make the borrowed data the zone's own. An object passes to the image that it is named after, and only if no
    other image has it: deleting the one would leave the other without data."""
    gateway.ask("settle")
    lent = {name for image in gateway.listed("catalogue") for name in image["named_after_others"]}
    for batch in batches(gateway.listed("unfinished")):
        items = [one | {"is_lent": one["uuid"].lower() in lent} for one in batch]
        for one, result in zip(batch, gateway.each("finish", items, dry_run=dry_run), strict=True):
            report.add(one["uuid"], result)
    gateway.ask("settle")


def undo(gateway: Gateway, report: Report, *, force: bool, dry_run: bool) -> None:
    """Withdraw all images of the take-over; without `force`, none if users have changed one."""
    states = gateway.states()
    for uuid, state in states.items():
        if state != "imported" and not force:
            advice = "so nothing was undone: run `zonegw glance export`, then undo with --force"
            report.failed(uuid, f"{state}_here", f"it was {state} here, {advice}")
    if not report.problems:
        withdraw(gateway, report, list(states), force=force, dry_run=dry_run)
        gateway.ask("settle")
