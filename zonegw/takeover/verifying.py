"""`zonegw glance verify`: compares what the two APIs show of each image. It changes nothing."""

import hashlib
from collections.abc import Collection, Iterable

from zonegw.takeover.documents import TIMES, WITH_DATA, Document, differences, fields_of, mark_of, record_of
from zonegw.takeover.gateway import Gateway
from zonegw.takeover.glance import Glance
from zonegw.takeover.report import Report
from zonegw.takeover.survey import Found, Survey

_AGAIN = "run `zonegw glance import`"


class Verification:
    """A difference is a problem if the catalogue lacks something of Glance's. What users did here since is a note."""

    def __init__(
        self, glance: Glance, gateway: Gateway, report: Report, only: Collection[str] = (), *, with_data: bool = False
    ) -> None:
        self._glance, self._gateway, self._report, self._with_data = glance, gateway, report, with_data
        self._survey = Survey(glance, gateway, report, only)

    def run(self) -> None:
        survey, report = self._survey, self._report
        for page in survey.pages():
            shown = self._gateway.each("show", [image["id"] for image, _ in page])
            self._glance.each(lambda pair: self._compare(*pair), zip(page, shown, strict=True))
        for uuid in survey.gone:
            if survey.states[uuid.lower()] != "deleted":
                report.failed(uuid, "different", f"Glance has deleted it: {_AGAIN}")
        for name, outcome in survey.namespaces(dry_run=True):
            report.namespaces[{"unchanged": "equal", "created": "missing"}.get(outcome, outcome)] += 1
            if outcome == "created":
                report.problems.append((name, f"the catalogue lacks this namespace: {_AGAIN}"))

    def _compare(self, found: Found, here: Document) -> None:
        uuid, report = found[0]["id"], self._report
        state = self._survey.states.get(uuid.lower())
        if state == "deleted" or here["is_deleted"]:
            report.done(uuid, "deleted_here", *([] if state else ["an image with its UUID was deleted here"]))
        elif here["image"] is None or not (state or here["is_of_zone"]):
            report.failed(uuid, "missing", f"it was not imported: {_AGAIN}")
        else:
            with report.about(uuid):
                self._compare_present(found, here, state)

    def _compare_present(self, found: Found, here: Document, state: str | None) -> None:
        image, report = found[0], self._report
        without = () if state == "imported" and here["is_home"] else TIMES
        different = differences(fields_of(*found, without), fields_of(here["image"], here["members"], without))
        problems = here["data_problems"] or self._data_problems(image, here)
        if state is None:  # finished, or made here and exported
            is_explained = image["updated_at"] <= here["image"]["updated_at"] or not here["is_home"]
        else:
            is_explained = bool(without) and here["imported"] == mark_of(record_of(*found))
        if problems or (different and not is_explained):
            report.failed(image["id"], "different", *problems, *different)
        elif different:
            report.done(image["id"], "changed_here" if here["is_home"] else "merged", *different)
        else:
            report.done(image["id"], "equal")

    def _data_problems(self, image: Document, here: Document) -> list[str]:
        has_data = "stores" in here["image"]
        if image["status"] not in WITH_DATA or (has_data and not self._with_data):
            return []
        if (theirs := self._glance.data(image["id"])) is None:
            return []
        if not has_data:
            return [f"it has data in Glance, and none here: {_AGAIN}"]
        ours = self._glance.until_closed(self._gateway.data(image["id"]))
        return [] if _hash(self._report.counting("compared", theirs)) == _hash(ours) else ["its data differ"]


def _hash(pieces: Iterable[bytes]) -> bytes:
    hashed = hashlib.sha256()
    for piece in pieces:
        hashed.update(piece)
    return hashed.digest()
