"""Reads all images of a Glance, a page at a time. No date tells what has changed there, so each pass reads all."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from itertools import islice

from zonegw.takeover.documents import Document, definition_of, is_marked
from zonegw.takeover.gateway import Gateway, batches
from zonegw.takeover.glance import Glance, GlanceError, GlanceRefused
from zonegw.takeover.report import Report

# A Glance that has none of so many images of the last pass is taken for another one.
_SAMPLE_IMAGES = 100
PROTECTIONS = "protections"
"""The ID of the problem that Glance hides properties."""

Found = tuple[Document, list[Document]]
"""An image and its members."""


def check_protections(glance: Glance, gateway: Gateway, report: Report) -> None:
    """Glance leaves out the properties that its user may not read. The gateway has the same protections."""
    if patterns := gateway.ask("unreadable", items=glance.roles):
        advice = f"give it a role that may read them, or give them up with --waive {PROTECTIONS}"
        report.problem(PROTECTIONS, f"Glance hides the properties {', '.join(patterns)} from this user: {advice}")


class Survey:
    """One pass over all images, or `only` some. `states` are those of earlier passes, by UUID in lower case. After
    `pages`, `gone` has those among them that Glance no longer has, and `seen` the UUIDs in Glance's lists."""

    def __init__(self, glance: Glance, gateway: Gateway, report: Report, only: Collection[str]) -> None:
        self._glance = glance
        self._gateway = gateway
        self._report = report
        states = gateway.states()
        self._earlier = list(states)
        # As Glance spells them: it may answer another case with 404.
        given = {uuid.lower(): uuid for uuid in only}
        self._only = list((given | {uuid.lower(): uuid for uuid in states if uuid.lower() in given}).values())
        self.states = {uuid if uuid.islower() else uuid.lower(): state for uuid, state in states.items()}
        self.gone: list[str] = []
        self.seen: set[str] = set()

    def _is_same_glance(self) -> bool:
        live = (one for one in self._gateway.listed("unfinished") if one["state"] != "deleted")
        sample = list(islice(live, _SAMPLE_IMAGES))
        found = ((self._glance.image(one["uuid"]), one["mark"]) for one in sample)
        is_known = any(image and is_marked(image, mark) for image, mark in found)
        return is_known or all(self._glance.has_deleted(one["uuid"]) for one in sample)

    def pages(self) -> Iterator[list[Found]]:
        if not self._is_same_glance():
            raise GlanceError(
                f"{self._glance.url} lacks the images that this zone has imported or exported. If it is the right "
                "Glance, end the earlier take-over first: with `zonegw glance undo`, and `finish --force` for what "
                "that leaves"
            )
        check_protections(self._glance, self._gateway, self._report)
        seen = self.seen
        for page in () if self._only else self._glance.pages():
            yield self._with_members([image for image in page if image["id"].lower() not in seen])
            seen.update(image["id"].lower() for image in page)
        # A list can miss an image, so only the answer for its ID shows that it is gone.
        for uuids in batches(uuid for uuid in self._only or self._earlier if uuid.lower() not in seen):
            yield self._with_members([image for image in self._glance.each(self._by_id, uuids) if image])

    def _by_id(self, uuid: str) -> Document | None:
        with self._report.about(uuid):
            if image := self._glance.image(uuid):
                return image
            if uuid.lower() in self.states:
                self.gone.append(uuid)
            elif self._only:
                self._report.failed(uuid, "failed", "Glance has no such image")
        return None

    @contextmanager
    def about(self, uuid: str) -> Iterator[None]:
        """Like `Report.about`, but an image that was deleted since Glance listed it is no problem."""
        with self._report.about(uuid):
            try:
                yield
            except GlanceRefused:
                if self._by_id(uuid):
                    raise

    def _with_members(self, images: list[Document]) -> list[Found]:
        return [found for found in self._glance.each(self._members, images) if found]

    def _members(self, image: Document) -> Found | None:
        with self._report.about(image["id"]):
            try:
                return image, self._glance.members(image)
            except GlanceRefused:  # its owner may have deleted it, or ended its sharing
                if now := self._by_id(image["id"]):
                    return now, self._glance.members(now)
        return None

    def namespaces(self, *, dry_run: bool, replace: bool = False) -> Iterator[tuple[str, str]]:
        """Offer the metadata definitions to the gateway; yields the name and the outcome of each namespace."""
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
                [result] = self._gateway.each("metadefs", [item], dry_run=dry_run, replace=replace)
            except GlanceRefused as refused:
                result = {"outcome": "refused", "notes": [str(refused)]}
            if result["outcome"] == "refused":
                self._report.problem(name, *result["notes"])
            else:
                self._report.notes.extend((name, note) for note in result["notes"])
            yield name, result["outcome"]
