"""`zonegw glance export`: makes a Glance agree with the catalogue. It sends only what differs."""

import time
from collections.abc import Callable, Collection, Iterator
from urllib.parse import quote

import orjson

from zonegw.takeover.documents import (
    OF_DATA,
    SETTABLE,
    TIMES,
    WITH_DATA,
    Document,
    differences,
    fields_of,
    properties_of,
)
from zonegw.takeover.gateway import Gateway, batches
from zonegw.takeover.glance import ANSWER_MAX_S, Glance, GlanceError, GlanceRefused
from zonegw.takeover.report import Report

_POLL_S = 0.2
_HASHES = ("checksum", "os_hash_algo", "os_hash_value")
# Glance refuses these from clients.
_RESERVED_PREFIX = "os_glance"


class Export:
    """Where an image was changed on both sides, the catalogue's version wins. Data in Glance are never replaced."""

    def __init__(self, glance: Glance, gateway: Gateway, report: Report, *, dry_run: bool) -> None:
        self._glance, self._gateway, self._report, self._dry_run = glance, gateway, report, dry_run

    def run(self, only: Collection[str], *, everything: bool, delete: bool) -> None:
        states = self._gateway.states()
        chosen = only or (
            one["uuid"]
            for one in self._gateway.listed("catalogue")
            if one["is_of_zone"] and (everything or states.get(one["uuid"]) != "imported")
        )
        for uuids in batches(uuid for uuid in chosen if states.get(uuid) != "deleted"):
            shown = zip(uuids, self._gateway.each("show", uuids), strict=True)
            self._glance.each(lambda pair: self._image(*pair), shown)
        for uuid in only or states:
            if states.get(uuid) == "deleted":
                with self._report.about(uuid):
                    self._deleted(uuid, delete)

    def _deleted(self, uuid: str, delete: bool) -> None:
        if (there := self._glance.image(uuid) or self._glance.image(uuid.upper())) is None:
            return
        uuid = there["id"]
        if not delete:
            self._report.done(uuid, "kept", "it was deleted here; --delete deletes it in Glance too")
            return
        if not self._dry_run:
            self._patch(uuid, [{"op": "replace", "path": "/protected", "value": False}] if there["protected"] else [])
            self._glance.send("DELETE", f"images/{uuid}")
        self._report.done(uuid, "deleted")

    def _image(self, uuid: str, here: Document) -> None:
        report, image = self._report, here["image"]
        if image is None:
            report.failed(uuid, "failed", "the catalogue has no such image")
            return
        with report.about(uuid):
            there = self._glance.image(image["id"])
            if there and _has_other_data(there, image):
                report.failed(uuid, "failed", "Glance has other data under this UUID, and was left as it is")
            elif there and not self._differences(there, here):
                report.done(uuid, "unchanged")
            elif not self._dry_run and (left := self._write(there, here)):
                report.failed(uuid, "different", *left)
            else:
                report.done(uuid, "updated" if there else "created")

    def _differences(self, there: Document, here: Document) -> list[str]:
        """Glance sets the times itself, and measures the data."""
        image = here["image"]
        without = [*TIMES, *OF_DATA, *([] if "stores" in image else ["status"])]
        without += [f"property {name}" for name in (*there, *image) if name.startswith(_RESERVED_PREFIX)]
        theirs = fields_of(there, self._glance.members(there), without)
        return differences(theirs, fields_of(image, here["members"], without))

    def _write(self, there: Document | None, here: Document) -> list[str]:
        """Returns what still differs."""
        glance, image = self._glance, here["image"]
        uuid, path = image["id"], f"images/{image['id']}"
        there = there or self._create(image)
        self._patch(uuid, _changes(there, image))
        if image["visibility"] == "shared":
            self._share(image, here["members"])
        if "stores" not in image:
            if image["status"] != there["status"]:
                self._report.notes.append((uuid, f"it is {image['status']} without data, and {there['status']} there"))
        elif there["status"] == "queued":
            self._give_data(image, here["rbd_url"])
        now = glance.get(path)
        if {now["status"], image["status"]} == set(WITH_DATA):
            glance.send("POST", f"{path}/actions/{'reactivate' if image['status'] == 'active' else 'deactivate'}")
            now = glance.get(path)
        return ["Glance has stored other data"] if _has_other_data(now, image) else self._differences(now, here)

    def _create(self, image: Document) -> Document:
        # An older Glance would take `os_hidden` for a property.
        body = {name: value for name, value in _writable(image).items() if value is not None and value is not False}
        try:
            made: Document = self._glance.send("POST", "images", json=body | {"id": image["id"]}).json()
        except GlanceRefused as refused:
            advice = {403: "is it still frozen?", 409: "`glance-manage db purge_images_table` frees deleted UUIDs"}
            if refused.status in advice:
                raise GlanceRefused(refused.status, f"{refused} ({advice[refused.status]})") from None
            raise
        return made

    def _patch(self, uuid: str, changes: list[Document]) -> None:
        if changes:
            headers = {"Content-Type": "application/openstack-images-v2.1-json-patch"}
            self._glance.send("PATCH", f"images/{uuid}", data=orjson.dumps(changes), headers=headers)

    def _share(self, image: Document, members: list[Document]) -> None:
        glance, path = self._glance, f"images/{image['id']}/members"
        had, wanted = ({one["member_id"]: one["status"] for one in of} for of in (glance.members(image), members))
        for project in had.keys() - wanted.keys():
            glance.send("DELETE", f"{path}/{quote(project, safe='')}")
        for project, status in wanted.items():
            if project not in had:
                glance.send("POST", path, json={"member": project})
            if status != had.get(project, "pending"):
                glance.send("PUT", f"{path}/{quote(project, safe='')}", json={"status": status})

    def _give_data(self, image: Document, rbd_url: str | None) -> None:
        """An instance snapshot in Ceph has the name that Glance would give to an upload, so it goes back in place."""
        glance, uuid = self._glance, image["id"]
        if rbd_url and self._takes_location(image, rbd_url):
            self._report.notes.append((uuid, "both sides have the same RBD image now: a delete on either removes it"))
            return
        next(self._gateway.data(uuid), None)  # begin no upload of data that can't be read
        body = _Body(lambda: self._report.counting("copied", glance.until_closed(self._gateway.data(uuid))))
        # No size is announced: with one, glance_store 5.7 hangs in the last segment of a large object in Swift.
        headers = {"Content-Type": "application/octet-stream"}
        try:
            glance.send("PUT", f"images/{uuid}/file", data=body, headers=headers)
        except GlanceError as error:  # a refusal in the middle of a body looks like a lost connection
            advice = " (Glance refuses its place in Ceph too: give this user the role service)" if rbd_url else ""
            raise GlanceRefused(502, f"the upload failed: {error}{advice}") from None

    def _takes_location(self, image: Document, url: str) -> bool:
        """The first way needs `show_multiple_locations`, the second API v2.17 and the role service."""
        uuid, hashes = image["id"], {name: image[name] for name in _HASHES}
        location = {"url": url, "metadata": {}, **({"validation_data": hashes} if all(hashes.values()) else {})}
        try:
            self._patch(uuid, [{"op": "add", "path": "/locations/-", "value": location}])
        except GlanceRefused:
            try:
                self._glance.send("POST", f"images/{uuid}/locations", json={"url": url})
            except GlanceRefused:
                return False
        end = time.monotonic() + ANSWER_MAX_S
        while (now := self._glance.get(f"images/{uuid}"))["status"] != "active":
            if "os_glance_import_task" not in now or time.monotonic() > end:
                return False
            time.sleep(_POLL_S)
        return True


class _Body:
    """Data that begin anew when a request is repeated, as after a token has expired."""

    def __init__(self, pieces: Callable[[], Iterator[bytes]]) -> None:
        self._pieces = pieces

    def __iter__(self) -> Iterator[bytes]:
        return self._pieces()


def _has_other_data(there: Document, image: Document) -> bool:
    names = ["size", "checksum", *(["os_hash_value"] if there.get("os_hash_algo") == image["os_hash_algo"] else [])]
    return any(there.get(name) and image[name] and there[name] != image[name] for name in names)


def _writable(image: Document) -> Document:
    properties = {name: value for name, value in properties_of(image).items() if not name.startswith(_RESERVED_PREFIX)}
    return properties | {name: image.get(name, False) for name in SETTABLE} | {"tags": sorted(image["tags"])}


def _changes(there: Document, image: Document) -> list[Document]:
    had, wanted = _writable(there), _writable(image)

    def change(op: str, name: str) -> Document:
        return {"op": op, "path": "/" + name.replace("~", "~0").replace("/", "~1")}

    return [change("remove", name) for name in had if name not in wanted] + [
        change("replace" if name in had else "add", name) | {"value": value}
        for name, value in wanted.items()
        if name not in had or had[name] != value
    ]
