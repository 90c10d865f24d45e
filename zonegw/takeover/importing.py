"""`zonegw glance import`: one pass that makes the catalogue agree with Glance. It keeps no state of its own."""

from collections.abc import Collection

from zonegw.blobs.in_place import without_secrets
from zonegw.takeover.documents import Document, record_of
from zonegw.takeover.gateway import Gateway
from zonegw.takeover.glance import Glance
from zonegw.takeover.report import Report
from zonegw.takeover.survey import Found, Survey

_UNDER_WAY = ("saving", "uploading", "importing")


class Import:
    """Offers each image to the gateway (`zone.Offer`), and again with what the gateway asks for: URLs, then data."""

    def __init__(
        self, glance: Glance, gateway: Gateway, report: Report, only: Collection[str], *, dry_run: bool
    ) -> None:
        self._glance, self._gateway, self._report, self._dry_run = glance, gateway, report, dry_run
        self._survey = Survey(glance, gateway, report, only)

    def run(self, *, replace_metadefs: bool) -> None:
        for page in self._survey.pages():
            self._page(page)
        self._withdraw()
        for _, outcome in self._survey.namespaces(dry_run=self._dry_run, replace=replace_metadefs):
            self._report.namespaces[outcome] += 1
        self._gateway.ask("settle")

    def _page(self, page: list[Found]) -> None:
        images = {image["id"]: image for image, _ in page}
        offers = [_offer(image, members) for image, members in page if not self._is_deleted(image["id"])]

        def with_urls(offer: Document) -> Document | None:
            uuid = offer["record"]["uuid"]
            with self._report.about(uuid):
                return offer | {"urls": _urls(self._glance.locations(images[uuid])), "copies": None}
            return None

        unplaced = [offer for offer, _ in self._put(offers)]
        to_copy = self._put([offer for offer in self._glance.each(with_urls, unplaced) if offer])
        self._glance.each(lambda pair: self._copy(*pair), to_copy)

    def _is_deleted(self, uuid: str) -> bool:
        if is_deleted := self._survey.states.get(uuid.lower()) == "deleted":
            self._report.done(uuid, "deleted_here")
        return is_deleted

    def _put(self, offers: list[Document]) -> list[tuple[Document, list[str]]]:
        """Returns the offers whose data the gateway has not found, with its reasons."""
        unplaced = []
        for offer, result in zip(offers, self._gateway.each("put", offers, dry_run=self._dry_run), strict=True):
            record, outcome, notes = offer["record"], result["outcome"], result["notes"]
            if outcome == "unplaced":
                unplaced.append((offer, notes))
            elif outcome == "refused":
                self._report.failed(record["uuid"], outcome, *notes)
            else:
                if record["status"] in _UNDER_WAY:
                    notes.append(f"it is {record['status']}, and has no data yet: import again when that has ended")
                self._report.add_bytes("in_place", result["in_place_bytes"])
                self._report.done(record["uuid"], outcome, *notes)
        return unplaced

    def _copy(self, offer: Document, reasons: list[str]) -> None:
        record, report = offer["record"], self._report
        uuid, note = record["uuid"], f"its data are copied: {'; '.join(reasons)}"
        if self._dry_run:
            report.add_bytes("copied", record["size"] or 0)
            report.done(uuid, "updated" if uuid.lower() in self._survey.states else "created", note)
            return
        with self._survey.about(uuid):
            if (data := self._glance.data(uuid)) is not None:
                offer = offer | {"copy": self._gateway.store(record, report.counting("copied", data))}
                report.notes.append((uuid, note))
            self._put([offer | {"urls": []}])

    def _withdraw(self) -> None:
        states, gone = self._survey.states, self._survey.gone
        for uuid in gone:
            if states[uuid.lower()] == "changed":
                self._report.failed(uuid, "refused", "it was changed here, and deleted in Glance: delete it here too")
        unchanged = [uuid for uuid in gone if states[uuid.lower()] == "imported"]
        withdraw(self._gateway, self._report, unchanged, force=False, dry_run=self._dry_run)


def withdraw(gateway: Gateway, report: Report, uuids: list[str], *, force: bool, dry_run: bool) -> None:
    """Take imported images out of the catalogue, without tombstones."""
    for uuid, result in zip(uuids, gateway.each("withdraw", uuids, force=force, dry_run=dry_run), strict=True):
        report.add(uuid, result)


def _offer(image: Document, members: list[Document]) -> Document:
    """Glance shows an empty list of locations also where its policy hides them."""
    copies = len(image["stores"].split(",")) if "stores" in image else int("direct_url" in image)
    return {"record": record_of(image, members), "urls": _urls(image.get("locations") or None), "copies": copies}


def _urls(locations: list[Document] | None) -> list[tuple[str, str | None]] | None:
    if locations is None:
        return None
    return [(without_secrets(one["url"]), (one.get("metadata") or {}).get("store")) for one in locations]
