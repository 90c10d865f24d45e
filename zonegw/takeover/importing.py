"""`zonegw glance import`: one pass that makes the catalogue agree with Glance. It keeps no state of its own."""

import hashlib
from collections.abc import Collection

from zonegw.blobs.in_place import without_secrets
from zonegw.takeover import findings
from zonegw.takeover.documents import (
    TIMES,
    UNDER_WAY,
    Document,
    differences,
    fields_of,
    record_of,
    unhashed,
    without_wrong_hashes,
)
from zonegw.takeover.gateway import Gateway
from zonegw.takeover.glance import REQUESTS_MAX, Glance
from zonegw.takeover.report import Report
from zonegw.takeover.survey import Found, Survey

Unplaced = tuple[Document, Document]
"""An image's import request (offer) and the gateway's result, if the gateway could not locate the image's data."""


class Import:
    """One run of `zonegw glance import`, which offers each of Glance's images to the gateway.

    If the gateway can't locate an image's data, the offer is repeated with more information: the URLs of the data, then
    a hash of their first bytes, and finally a full copy. `zone.Offer` explains `replace` and `accept_data`.
    """

    def __init__(
        self,
        glance: Glance,
        gateway: Gateway,
        report: Report,
        only: Collection[str],
        *,
        dry_run: bool,
        replace: bool = False,
        accept_data: bool = False,
    ) -> None:
        self._glance = glance
        self._gateway = gateway
        self._report = report
        self._dry_run = dry_run
        self._replace = replace
        self._replaced = sorted(only) if replace else []
        self._accept_data = accept_data
        self._survey = Survey(glance, gateway, report, only)
        # This zone's names of Glance's stores, as URLs have shown them in this pass.
        self._stores: dict[str, str] = {}
        self._found: dict[str, Found] = {}

    def run(self, *, replace_metadefs: bool) -> None:
        for uuid, here in zip(self._replaced, self._gateway.request_batched("show", self._replaced), strict=True):
            if here["image"] is not None and self._survey.states.get(uuid.lower()) != "imported":
                self._report.lose(uuid, "the changes that were made here are discarded")
        for page in self._survey.pages():
            # The URLs of the first images reveal the stores, which saves the request for the URLs of the others.
            first = 0 if self._stores else REQUESTS_MAX
            self._import_page(page[:first])
            self._import_page(page[first:])
        self._withdraw()
        for _, outcome in self._survey.namespaces(dry_run=self._dry_run, replace=replace_metadefs):
            self._report.namespaces[outcome] += 1
        self._gateway.request("settle")

    def _import_page(self, page: list[Found]) -> None:
        self._found = {found[0]["id"]: found for found in page}
        unplaced = self._put([self._offer(*found) for found in page if not self._stays_deleted(found[0]["id"])])
        for with_more in (self._with_urls, self._with_head):
            offers = self._glance.map_parallel(with_more, [offer for offer, _ in unplaced if offer["urls"] is None])
            unplaced = [(offer, result) for offer, result in unplaced if offer["urls"] is not None]
            unplaced += self._put([offer for offer in offers if offer])
        self._glance.map_parallel(lambda pair: self._copy(*pair), unplaced)

    def _stays_deleted(self, uuid: str) -> bool:
        if self._survey.states.get(uuid.lower()) != "deleted":
            return False
        if not self._replace:
            advice = findings.CHOOSE.replace("export`", "export --delete`")
            self._report.failed(uuid, "deleted_here", f"it was deleted here, and Glance has it: {advice}")
        elif self._dry_run:
            self._report.done(uuid, "created")
        else:
            list(self._gateway.request_batched("withdraw", [uuid], force=True))
        return self._dry_run or not self._replace

    def _offer(self, image: Document, members: list[Document]) -> Document:
        """Build the first import request (offer) for this image, using only what Glance's list shows.

        An empty list of locations counts as unknown, because Glance also shows that if its policy hides them.
        """
        stores = [self._stores.get(name) for name in image.get("stores", "").split(",")]
        return {
            "record": record_of(image, members),
            "urls": _urls(image.get("locations") or None),
            "stores": stores if all(stores) and len(set(stores)) == len(stores) else [],
            "replace": self._replace,
            "accept_data": self._accept_data,
        }

    def _with_urls(self, offer: Document) -> Document | None:
        """Add the image's location URLs to its import request, or mark that `hidden` if Glance doesn't show them all.

        `direct_url` may be only one of several locations. Returns the new request, or None after reporting a refusal.
        """
        image, _ = self._found[offer["record"]["uuid"]]
        with self._report.catch_refusals(image["id"]):
            urls = _urls(self._glance.locations(image))
            is_hidden = urls is None or 0 < len(urls) <= image.get("stores", "").count(",")
            return offer | ({"hidden": True} if is_hidden else {"urls": urls})
        return None

    def _with_head(self, offer: Document) -> Document | None:
        uuid = offer["record"]["uuid"]
        with self._survey.catch_refusals(uuid):
            if (head := self._glance.head(uuid)) is None:
                return offer | {"urls": []}
            return offer | {"head": (len(head), hashlib.sha256(head).hexdigest())}
        return None

    def _put(self, offers: list[Document]) -> list[Unplaced]:
        unplaced = []
        for offer, result in zip(
            offers, self._gateway.request_batched("put", offers, dry_run=self._dry_run), strict=True
        ):
            self._stores |= result.get("stores", {})
            if result["outcome"] == "unplaced":
                unplaced.append((offer, result))
            elif result["outcome"] == "refused":
                self._report.add(offer["record"]["uuid"], result)
            else:
                self._report_imported(offer["record"]["uuid"], result)
        return unplaced

    def _report_imported(self, uuid: str, result: Document) -> None:
        report = self._report
        status = self._found[uuid][0]["status"]
        if status in UNDER_WAY and self._glance.is_frozen:
            report.problem(uuid, findings.under_way(status))
        elif status in UNDER_WAY:
            result["notes"].append(f"it is {status}, and has no data yet: import again when that has ended")
        if result["outcome"] == "exists" or (self._survey.states.get(uuid.lower()) == "changed" and not self._replace):
            report.problem(uuid, *self._changes_here(*self._found[uuid]))
        report.problem(uuid, *result["problems"])
        report.add_bytes("in_place", result["in_place_bytes"])
        report.done(uuid, result["outcome"], *result["notes"])

    def _changes_here(self, image: Document, members: list[Document]) -> list[str]:
        """Describe how this zone's image differs from Glance's, for an image that the import didn't overwrite."""
        [here] = self._gateway.request_batched("show", [image["id"]])
        if here["image"] is None or not here["is_home"]:
            return []
        theirs = fields_of(without_wrong_hashes(image, here), members, TIMES)
        different = differences(theirs, fields_of(here["image"], here["members"], TIMES))
        return [f"{'; '.join(different)}: {findings.CHOOSE}"] if different else []

    def _copy(self, offer: Document, result: Document) -> None:
        record = offer["record"]
        report = self._report
        uuid = record["uuid"]
        note = f"its data are copied: {'; '.join(result['notes'])}"
        if self._dry_run:
            report.add_bytes("copied", record["size"] or 0)
            report.done(uuid, "updated" if uuid.lower() in self._survey.states else "created", note)
            return
        with self._survey.catch_refusals(uuid):
            if (data := self._glance.data(uuid)) is not None:
                expected = unhashed(record) if result["is_accepted"] else record
                offer = offer | {"copy": self._gateway.store(expected, report.counting("copied", data))}
                report.notes.append((uuid, note))
            self._put([offer | {"urls": []}])

    def _withdraw(self) -> None:
        states = self._survey.states
        going = []
        for uuid in self._survey.gone:
            if states[uuid.lower()] == "changed" and not self._replace:
                advice = "delete it here too, or keep it with --waive"
                self._report.failed(uuid, "refused", f"it was changed here, and deleted in Glance: {advice}")
            elif states[uuid.lower()] != "deleted":
                going.append(uuid)
        withdraw(self._gateway, self._report, going, force=self._replace, dry_run=self._dry_run)


def withdraw(gateway: Gateway, report: Report, uuids: list[str], *, force: bool, dry_run: bool) -> None:
    """Undo the import of these images: remove them from the catalogue without leaving tombstones."""
    for uuid, result in zip(
        uuids, gateway.request_batched("withdraw", uuids, force=force, dry_run=dry_run), strict=True
    ):
        report.add(uuid, result)


def _urls(locations: list[Document] | None) -> list[tuple[str, str | None]] | None:
    if locations is None:
        return None
    return [(without_secrets(location["url"]), (location.get("metadata") or {}).get("store")) for location in locations]
