"""Finds the servers and disks that a run has left out without being asked to. They decide its exit status."""

from collections.abc import Collection, Iterator, Sequence

from raftreg.service.human_values import first_names
from zonegw.servers.backup.server_backup import DONE, DUE, RECENT
from zonegw.servers.jobs import SKIPPED, Outcome

# The keys are the values of --accept-missing.
_TITLES = {
    "ephemeral": "the ephemeral disk of",
    "vtpm": "the vTPM state of",
    "encrypted": "the encrypted data of",
    "skipped": "all disks of",
}


def _omissions_of(outcome: Outcome) -> set[str]:
    has_encrypted = any(volume["omitted"] == "encrypted" for volume in outcome.volumes)
    if outcome.result == SKIPPED:
        return {"encrypted" if has_encrypted else "skipped"}
    if outcome.result not in (DONE, RECENT, DUE):
        return set()
    return {*outcome.lacks, "encrypted"} if has_encrypted else {*outcome.lacks}


def describe_omissions(outcomes: Sequence[Outcome], accepted: Collection[str]) -> Iterator[str]:
    """Yield a line for each kind of omission in the outcomes that is not `accepted`, with the remedy."""
    for omission, title in _TITLES.items():
        names = sorted(outcome.name or outcome.server for outcome in outcomes if omission in _omissions_of(outcome))
        if names and omission not in accepted:
            yield (f"not saved: {title} {first_names(names)}; if that is intended, add --accept-missing {omission}")


def unsaved_shared_volumes(outcomes: Sequence[Outcome]) -> set[str]:
    """Return the IDs of the shared volumes that a server has left to another server, which has not saved them."""
    rows = [row for outcome in outcomes for row in outcome.volumes]
    saved = {row["id"] for row in rows if not row["omitted"]}
    return {str(row["id"]) for row in rows if row["omitted"] == "shared" and row["id"] not in saved}
