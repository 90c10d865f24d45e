"""`zonegw glance verify`: compares each image in Glance with the gateway's version, and both with the data stores."""

import hashlib
from collections.abc import Collection, Iterable

from zonegw.takeover import findings
from zonegw.takeover.documents import (
    TIMES,
    UNDER_WAY,
    WITH_DATA,
    Document,
    differences,
    fields_of,
    mark_of,
    record_of,
    updated_us,
    without_wrong_hashes,
)
from zonegw.takeover.gateway import Gateway, GatewayRefused
from zonegw.takeover.glance import Glance
from zonegw.takeover.report import Report
from zonegw.takeover.survey import Found, Survey
from zonegw.takeover.unclaimed_objects import UnclaimedObjects

_AGAIN = "run `zonegw glance import`"
_OTHER_DATA = "its data differ: check that this zone's store is the one that Glance reads, and import again"
_COMPARED = {"unchanged": "equal", "created": "missing", "replaced": "different"}
_ALGORITHMS = {name for name in hashlib.algorithms_guaranteed if not name.startswith("shake")}


class Verification:
    """One comparison of Glance with this zone, which reports their differences.

    A difference is a problem if this zone lacks an image, data or a change of Glance, including a deletion. Changes
    that were made only here are just notes. `is_last` means that no import follows, so an unfinished upload to Glance
    will never arrive here.
    """

    def __init__(
        self,
        glance: Glance,
        gateway: Gateway,
        report: Report,
        only: Collection[str] = (),
        *,
        with_data: bool = False,
        is_last: bool = False,
    ) -> None:
        self._glance = glance
        self._gateway = gateway
        self._report = report
        self._only = only
        self._with_data = with_data
        self._is_last = is_last
        self._survey = Survey(glance, gateway, report, only)
        # The marks of the images that were deleted here.
        self._deleted: dict[str, str | None] = {}

    def run(self) -> None:
        survey = self._survey
        report = self._report
        unfinished = self._gateway.list_all("unfinished") if "deleted" in survey.states.values() else ()
        self._deleted = {entry["uuid"].lower(): entry["mark"] for entry in unfinished if entry["state"] == "deleted"}
        for page in survey.pages():
            shown = self._gateway.request_batched("show", [image["id"] for image, _ in page])
            self._glance.map_parallel(lambda pair: self._compare(*pair), zip(page, shown, strict=True))
        for uuid in survey.gone:
            if survey.states[uuid.lower()] != "deleted":
                report.failed(uuid, "different", f"Glance has deleted it: {_AGAIN}")
        if not self._only:
            UnclaimedObjects(self._gateway, report).check_with_glance(self._glance, survey, is_last=self._is_last)
        for name, outcome in survey.namespaces(dry_run=True):
            report.namespaces[_COMPARED.get(outcome, outcome)] += 1
            if outcome in ("created", "replaced"):
                report.problem(name, f"the catalogue lacks this namespace, or Glance's changes to it: {_AGAIN}")

    def _compare(self, found: Found, here: Document) -> None:
        uuid = found[0]["id"]
        report = self._report
        state = self._survey.states.get(uuid.lower())
        mark = self._deleted.get(uuid.lower())
        if state == "deleted" and mark != mark_of(record_of(*found)):
            report.failed(uuid, "different", findings.deleted_and_changed(is_sure=mark is not None))
        elif state == "deleted" or (here["is_deleted"] and self._is_finished(found[0], here)):
            notes = [] if state else ["an image with its UUID was deleted here"]
            report.done(uuid, "deleted_here", *notes)
        elif here["is_deleted"]:
            advice = "upload Glance's under a new UUID, or give it up with --waive"
            report.failed(uuid, "missing", f"an image with its UUID was deleted here: {advice}")
        elif here["image"] is None or not (state or here["is_of_zone"]):
            advice = "which reports the reason for any refusal; or give it up with --waive"
            report.failed(uuid, "missing", f"it was not imported: {_AGAIN}, {advice}")
        else:
            with report.catch_refusals(uuid):
                self._compare_present(found, here, state)

    def _is_finished(self, image: Document, here: Document) -> bool:
        """Return whether an earlier `zonegw glance finish` covered Glance's current version of the image.

        If the database has no time of such a run, return True if no migration is in progress.
        """
        return updated_us(image) <= here["finished_us"] if here["finished_us"] else not self._survey.states

    def _compare_present(self, found: Found, here: Document, state: str | None) -> None:
        image = without_wrong_hashes(found[0], here)
        report = self._report
        without = () if state == "imported" and here["is_home"] else TIMES
        different = differences(fields_of(image, found[1], without), fields_of(here["image"], here["members"], without))
        problems = here["data_problems"] or self._data_problems(image, here)
        if state is None:  # finished, or exported without a record in the registry
            is_older = image["updated_at"] <= here["image"]["updated_at"] and self._is_finished(image, here)
            is_explained = is_older or not here["is_home"]
        else:
            is_explained = bool(without) and here["imported"] == mark_of(record_of(*found))
        if different and not is_explained:
            problems.append(f"{'; '.join(different)}: {_AGAIN if state == 'imported' else findings.CHOOSE}")
        if problems:
            report.failed(image["id"], "different", *problems)
        elif different:
            report.done(image["id"], "changed_here" if here["is_home"] else "merged", *different)
        else:
            report.done(image["id"], "equal")

    def _data_problems(self, image: Document, here: Document) -> list[str]:
        uuid = image["id"]
        has_data = "stores" in here["image"]
        if image["status"] in UNDER_WAY and not has_data and (self._is_last or self._glance.is_frozen):
            return [findings.under_way(image["status"])]
        if image["status"] not in WITH_DATA or (not has_data and findings.is_empty(image)):
            return []
        if not has_data:
            return [findings.NO_DATA if self._glance.head(uuid) is None else f"it has no data here: {_AGAIN}"]
        return self._compare_data(image) if self._with_data else []

    def _compare_data(self, image: Document) -> list[str]:
        """Download the image's data from the gateway and from Glance, compare them, and return the problems.

        Data that contradict Glance's hashes are marked corrupt, as the scrub would do, so that `finish` and later
        imports know of them.
        """
        uuid = image["id"]
        known = {"md5": image["checksum"], image.get("os_hash_algo"): image.get("os_hash_value")}
        wanted = {name: value.lower() for name, value in known.items() if value and name in _ALGORITHMS}
        try:
            ours = _hashes(self._glance.until_closed(self._gateway.data(uuid)), {"sha512", *wanted})
        except GatewayRefused as refused:  # the gateway may have checked them meanwhile
            [here] = self._gateway.request_batched("show", [uuid])
            return here.get("data_problems") or [f"{refused}; fix that, or give its data up with --waive"]
        problems = []
        if (data := self._glance.data(uuid)) is not None:
            theirs = _hashes(self._report.counting("compared", data), ["sha512"])
            if theirs["sha512"] != ours["sha512"]:
                problems.append(_OTHER_DATA)
        if not wanted.items() <= ours.items():
            problems += self._gateway.request_batched("refute", [(uuid, ours["sha512"])])
        return problems


def _hashes(pieces: Iterable[bytes], algorithms: Iterable[str]) -> dict[str, str]:
    digests = {name: hashlib.new(name, usedforsecurity=False) for name in algorithms}
    for piece in pieces:
        for digest in digests.values():
            digest.update(piece)
    return {name: digest.hexdigest() for name, digest in digests.items()}
