"""Reads all images of a Glance, a page at a time. No timestamp shows every change there, so each run reads them all."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from itertools import islice

from zonegw.takeover.documents import Document, definition_of, is_marked
from zonegw.takeover.gateway import Gateway, batches
from zonegw.takeover.glance import Glance, GlanceError, GlanceRefused
from zonegw.takeover.report import Report

# How many previously imported images are looked up. A Glance that has none of them, and has not deleted them all, is
# assumed to be a different Glance.
_SAMPLE_IMAGES = 100
PROTECTIONS = "protections"
"""The ID, for reports and `--waive`, of the problem that Glance hides protected properties from the user."""

Found = tuple[Document, list[Document]]
"""An image and its members."""


def check_protections(glance: Glance, gateway: Gateway, report: Report) -> None:
    """Report a problem if property protections make Glance hide properties from the user.

    Glance omits them silently, so the gateway is queried, which has the same protections.
    """
    if patterns := gateway.request("unreadable", items=glance.roles):
        advice = f"give it a role that may read them, or give them up with --waive {PROTECTIONS}"
        report.problem(PROTECTIONS, f"Glance hides the properties {', '.join(patterns)} from this user: {advice}")


class Survey:
    """One scan of Glance's images, limited to the UUIDs in `only` if that is not empty.

    `states` has the state of each image in the unfinished migration, by lower-case UUID. After `pages` has run, `gone`
    lists the scanned images among them that Glance no longer has, and `seen` holds the UUIDs that were in Glance's
    lists.
    """

    def __init__(self, glance: Glance, gateway: Gateway, report: Report, only: Collection[str]) -> None:
        self._glance = glance
        self._gateway = gateway
        self._report = report
        states = gateway.states()
        self._earlier = list(states)
        # Use Glance's spelling of the UUIDs: it may respond with 404 if the case differs.
        given = {uuid.lower(): uuid for uuid in only}
        self._only = list((given | {uuid.lower(): uuid for uuid in states if uuid.lower() in given}).values())
        self.states = {uuid if uuid.islower() else uuid.lower(): state for uuid, state in states.items()}
        self.gone: list[str] = []
        self.seen: set[str] = set()

    def _is_same_glance(self) -> bool:
        live = (entry for entry in self._gateway.list_all("unfinished") if entry["state"] != "deleted")
        sample = list(islice(live, _SAMPLE_IMAGES))
        found = ((self._glance.image(entry["uuid"]), entry["mark"]) for entry in sample)
        is_known = any(image and is_marked(image, mark) for image, mark in found)
        return is_known or all(self._glance.has_deleted(entry["uuid"]) for entry in sample)

    def pages(self) -> Iterator[list[Found]]:
        if not self._is_same_glance():
            raise GlanceError(
                f"{self._glance.url} lacks the images that this zone has imported or exported. If it is the right "
                "Glance, end the earlier take-over first: with `zonegw glance undo`, and `finish --force` for the "
                "images that remain"
            )
        check_protections(self._glance, self._gateway, self._report)
        seen = self.seen
        if not self._only:
            for page in self._glance.pages():
                yield self._with_members([image for image in page if image["id"].lower() not in seen])
                seen.update(image["id"].lower() for image in page)
        # A list can miss an image, so only a request for its ID proves that it is gone.
        for uuids in batches(uuid for uuid in self._only or self._earlier if uuid.lower() not in seen):
            yield self._with_members([image for image in self._glance.map_parallel(self._by_id, uuids) if image])

    def _by_id(self, uuid: str) -> Document | None:
        with self._report.catch_refusals(uuid):
            if image := self._glance.image(uuid):
                return image
            if uuid.lower() in self.states:
                self.gone.append(uuid)
            elif self._only:
                self._report.failed(uuid, "failed", "Glance has no such image")
        return None

    @contextmanager
    def catch_refusals(self, uuid: str) -> Iterator[None]:
        """Record a refusal in the block as this image's problem, unless Glance has deleted the image meanwhile."""
        with self._report.catch_refusals(uuid):
            try:
                yield
            except GlanceRefused:
                if self._by_id(uuid):
                    raise

    def _with_members(self, images: list[Document]) -> list[Found]:
        return [found for found in self._glance.map_parallel(self._members, images) if found]

    def _members(self, image: Document) -> Found | None:
        with self._report.catch_refusals(image["id"]):
            try:
                return image, self._glance.members(image)
            except GlanceRefused:  # its owner may have deleted it, or ended its sharing
                if now := self._by_id(image["id"]):
                    return now, self._glance.members(now)
        return None

    def namespaces(self, *, dry_run: bool, replace: bool = False) -> Iterator[tuple[str, str]]:
        """Import Glance's metadata definitions, or only compare them if `dry_run`.

        Yield each namespace's name and outcome.
        """
        try:
            names = [] if self._only else self._glance.namespaces()
        except GlanceRefused as refused:  # many sites turn this API off
            if refused.status in (403, 404):
                self._report.notes.append(("metadata definitions", str(refused)))
            else:
                self._report.problem("metadata definitions", str(refused))
            return
        for name in names:
            try:
                definition = definition_of(self._glance.namespace(name))
                item = {"namespace": name, "definition": definition}
                [result] = self._gateway.request_batched("metadefs", [item], dry_run=dry_run, replace=replace)
            except GlanceRefused as refused:
                result = {"outcome": "refused", "notes": [str(refused)]}
            if result["outcome"] == "refused":
                self._report.problem(name, *result["notes"])
            else:
                self._report.notes.extend((name, note) for note in result["notes"])
            yield name, result["outcome"]
