"""Searches the data stores for images that Glance's lists omit. Their objects are stored under the images' UUIDs."""

from zonegw.takeover import findings
from zonegw.takeover.documents import Document
from zonegw.takeover.gateway import Gateway
from zonegw.takeover.glance import Glance
from zonegw.takeover.report import Report
from zonegw.takeover.survey import Survey

_UNKNOWN = (
    "Glance shows no such image. Its policy may hide it from this user: then change that, and import again. If the "
    "object is of another Glance or zone, or of a purged image, use --waive"
)


class UnclaimedObjects:
    """Reports the objects in the data stores that are named like Glance's but belong to no image of the catalogue."""

    def __init__(self, gateway: Gateway, report: Report) -> None:
        self._gateway = gateway
        self._report = report

    def _unclaimed(self) -> list[tuple[Document, Document]]:
        """Return each stored object that no image uses, with the gateway's description of the UUID in its name."""
        objects = self._gateway.request("unclaimed")
        images = self._gateway.list_all("catalogue") if objects else ()
        lent = {name for image in images for name in image["named_after_others"]}
        objects = [entry for entry in objects if entry["uuid"].lower() not in lent]
        return list(
            zip(objects, self._gateway.request_batched("show", [entry["uuid"] for entry in objects]), strict=True)
        )

    def check_with_glance(self, glance: Glance, survey: Survey, *, is_last: bool) -> None:
        """Look up in Glance each stored object that no image here uses, and report those that may be an image's only
        data.

        Call this after `survey.pages` has run.
        """

        def explain(found: Document, here: Document) -> None:
            uuid = found["uuid"]
            report = self._report
            what = _describe_object(found)
            if survey.states.get(uuid.lower()) == "deleted":
                return
            with report.catch_refusals(uuid):
                image = glance.image(uuid)
                if image is None and here["image"] is None and not here["is_deleted"] and not glance.has_deleted(uuid):
                    report.problem(uuid, f"{what}, and {_UNKNOWN}")
                elif image is None or image["status"] == "killed":
                    report.notes.append((uuid, f"{what}; Glance has no use for it either, and it stays"))
                elif here["image"] is None:
                    if uuid.lower() not in survey.seen:  # or it was reported
                        report.problem(uuid, f"{what}, and Glance's lists lack its image: import it with --image")
                elif "stores" in here["image"]:
                    report.notes.append((uuid, f"{what}; the image has its data elsewhere, and the object stays"))
                elif image["status"] == "queued" and (is_last or glance.is_frozen):  # Nova adds its location last
                    report.problem(uuid, f"{what}; {findings.under_way('queued')}")

        glance.map_parallel(lambda pair: explain(*pair), self._unclaimed())

    def check_without_glance(self, states: dict[str, str]) -> None:
        for found, here in self._unclaimed():
            if not here["is_deleted"] and states.get(found["uuid"]) != "deleted":
                self._report.problem(found["uuid"], _describe_object(found))


def _describe_object(found: Document) -> str:
    return f"store {found['store']} has an object of this name that belongs to no image here"
