"""`zonegw glance export`: writes this zone's images to a Glance. It sends only what differs."""

import time
from collections.abc import Callable, Collection, Iterator
from urllib.parse import quote, unquote

import orjson

from zonegw.blobs import keys
from zonegw.openstack_client.login import RESPONSE_TIMEOUT_S
from zonegw.takeover import findings
from zonegw.takeover.documents import (
    OF_DATA,
    SETTABLE,
    TIMES,
    WITH_DATA,
    Document,
    differences,
    fields_of,
    is_marked,
    mark_of,
    properties_of,
    record_of,
    without_wrong_hashes,
)
from zonegw.takeover.gateway import Gateway, GatewayRefused, batches
from zonegw.takeover.glance import Glance, GlanceError, GlanceRefused
from zonegw.takeover.report import Report
from zonegw.takeover.survey import check_protections

_POLL_S = 0.2
_HASHES = ("checksum", "os_hash_algo", "os_hash_value")
# Glance refuses these from clients.
_RESERVED_PREFIX = "os_glance"


class Export:
    """One run of `zonegw glance export`, which writes this zone's images, or the selected images, to Glance.

    If an image was changed on both sides, the catalogue's version wins. Data in Glance are never replaced. The registry
    records Glance's version of each image (`_remember`), so later exports and imports know on which side it was changed
    or deleted.
    """

    def __init__(self, glance: Glance, gateway: Gateway, report: Report, *, dry_run: bool) -> None:
        self._glance = glance
        self._gateway = gateway
        self._report = report
        self._dry_run = dry_run
        self._imports: dict[str, Document] = {}
        self._unnoted: set[str] = set()
        self._overwrites = False
        self._is_for_new_glance = False

    def run(self, only: Collection[str], *, everything: bool, delete: bool) -> None:
        self._overwrites = everything or bool(only)
        self._is_for_new_glance = everything
        check_protections(self._glance, self._gateway, self._report)
        if self._report.problems:
            raise GlanceError(
                "nothing was exported, since an update can remove the properties that Glance hides from this user"
            )
        self._read_imports()
        chosen = only or (entry["uuid"] for entry in self._gateway.list_all("catalogue") if entry["is_of_zone"])
        for uuids in batches(uuid for uuid in chosen if self._state(uuid) != "deleted"):
            shown = zip(uuids, self._gateway.request_batched("show", uuids), strict=True)
            self._glance.map_parallel(lambda pair: self._export_image(*pair), shown)
        self._read_imports()  # users may have deleted images meanwhile
        deleted = [uuid for uuid in map(str.lower, only or self._imports) if self._state(uuid) == "deleted"]
        listed = self._gateway.list_all("catalogue") if deleted and delete else ()
        users = {tuple(place): entry["uuid"] for entry in listed for place in entry["objects"]}
        for uuid in deleted:
            with self._report.catch_refusals(uuid):
                self._export_deletion(uuid, users, delete)
        if not only:
            for page in self._glance.pages():
                self._report_leftovers([image["id"] for image in page if not self._state(image["id"])])
        self._gateway.request("settle")

    def _report_leftovers(self, uuids: list[str]) -> None:
        """Report the images in Glance, among `uuids`, that have the UUID of an image that was deleted here.

        The migration doesn't track these images. They are not deleted in Glance, because nothing proves that they are
        the same.
        """
        for uuid, here in zip(uuids, self._gateway.request_batched("show", uuids), strict=True):
            if here["is_deleted"]:
                advice = "delete it in Glance if it is the same, or leave it there with --waive"
                self._report.failed(uuid, "kept", f"an image with its UUID was deleted here: {advice}")

    def _read_imports(self) -> None:
        self._gateway.request("settle")
        self._imports = {
            entry["uuid"].lower(): entry if entry["state"] == "deleted" else entry | {"locations": []}
            for entry in self._gateway.list_all("unfinished")
        }

    def _state(self, uuid: str) -> str | None:
        return self._imports.get(uuid.lower(), {}).get("state")

    def _export_deletion(self, uuid: str, users: dict[tuple[str, ...], str], delete: bool) -> None:
        """Repeat this zone's deletion of an image in Glance if `delete` is set and it is safe, or report why not.

        `users` maps (store, object name) to an image of the catalogue that still uses the object.
        """
        glance = self._glance
        report = self._report
        entry = self._imports[uuid]
        places = ((location["store"], keys.name_of(location["key"])) for location in entry["locations"])
        there = glance.image(uuid) or glance.image(uuid.upper())
        if there and not delete:
            advice = "--delete deletes it in Glance too, and --waive leaves it there"
            report.failed(uuid, "kept", f"it was deleted here: {advice}")
        elif there and not self._overwrites and self._has_changed(there):
            report.failed(uuid, "kept", findings.deleted_and_changed(is_sure=True))
        elif there and (user := next(filter(None, map(users.get, places)), None)):
            reason = f"a delete in Glance would remove the data of image {user}: leave it there with --waive"
            report.failed(uuid, "kept", f"it was deleted here, but {reason}")
        elif there or glance.has_deleted(uuid) or glance.has_deleted(uuid.upper()):
            if there and self._has_changed(there):
                report.lose(uuid, "it is deleted in Glance, although it was changed there")
            if there and not self._dry_run:
                unprotected = [{"op": "replace", "path": "/protected", "value": False}]
                self._patch(there["id"], unprotected if there["protected"] else [])
                glance.send("DELETE", f"images/{there['id']}")
            if there:
                report.done(uuid, "deleted")
            # Both sides agree now, and Glance removes the data that it had.
            list(
                self._gateway.request_batched(
                    "finish", [entry | {"locations": [], "is_lent": False}], dry_run=self._dry_run
                )
            )

    def _export_image(self, uuid: str, here: Document) -> None:
        report = self._report
        image = here["image"]
        if image is None:
            if not (here["is_deleted"] and self._state(uuid)):  # or it is among the deleted ones
                report.failed(uuid, "failed", "the catalogue has no such image")
            return
        with report.catch_refusals(uuid):
            there = self._glance.image(image["id"])
            different = self._differences(there, here) if there else ["Glance lacks it"]
            is_overwritten = bool(there and different and self._has_changed(there))
            if there and _has_other_data(there, here):
                advice = "give one of the images a new UUID, or use --waive"
                report.failed(uuid, "failed", f"Glance has other data under this UUID, and was left as it is: {advice}")
            elif different and not self._overwrites and self._is_changed_there_only(there, here):
                self._report_skipped(uuid, different, is_merged=bool(there) and not here["is_home"])
            else:
                if is_overwritten:
                    report.lose(uuid, f"Glance's changes are overwritten: {'; '.join(different)}")
                left = [] if self._dry_run else self._create_or_update(there, here, is_different=bool(different))
                if left:
                    report.failed(uuid, "different", f"{'; '.join(left)}: fix that and export again, or use --waive")
                elif there is None:
                    report.done(uuid, "created")
                else:
                    report.done(uuid, "updated" if different else "unchanged")

    def _is_changed_there_only(self, there: Document | None, here: Document) -> bool:
        if self._state(here["image"]["id"]) != "imported":
            return False
        return not (there and here["is_home"] and here["imported"] == mark_of(self._record(there)))

    def _has_changed(self, there: Document) -> bool:
        """Return whether Glance's image (`there`) was changed in Glance since the last import or export."""
        mark = self._imports.get(there["id"].lower(), {}).get("mark") or ""
        return is_marked(there, mark) and mark != mark_of(self._record(there))

    def _record(self, there: Document) -> Document:
        return record_of(there, self._glance.members(there))

    def _report_skipped(self, uuid: str, different: list[str], *, is_merged: bool) -> None:
        """Report an image that differs in Glance but is not exported, because no user has changed it here."""
        if is_merged:
            self._report.done(uuid, "merged", *different)
            return
        advice = "`zonegw glance import` takes Glance's version, and --all or --image overwrites it"
        reason = f"{'; '.join(different)}. It was not changed here, so Glance was left as it is: {advice}"
        self._report.failed(uuid, "changed_there", reason)

    def _create_or_update(self, there: Document | None, here: Document, *, is_different: bool) -> list[str]:
        """Create or update the image in Glance, and return descriptions of the differences that remain."""
        image = here["image"]
        state = self._state(here["image"]["id"])
        current = there or self._create(image)
        if state is None:  # before a long upload, during which a user may delete it
            self._remember(
                current, here, lend=current["status"] in WITH_DATA
            )  # then Glance may have had the same object
        if is_different:
            current = self._write(current, here)
        if is_different or state == "changed":
            self._remember(current, here)
        if _has_other_data(current, here):
            return ["Glance has stored other data"]
        remaining = self._differences(current, here) if is_different else []
        if not remaining and "stores" in image and image["size"] and self._glance.head(image["id"]) is None:
            return ["Glance has no data for it at this address"]
        return remaining

    def _remember(self, there: Document, here: Document, *, lend: bool = False) -> None:
        """Record Glance's current version of an image in the registry, so that later runs can detect changes.

        `lend` means that Glance shares the image's stored object, so a delete in this zone must not remove it.
        """
        known = self._imports.get(there["id"].lower())
        if known and not known.get("exported") and not is_marked(there, known["mark"]):
            return  # it follows the Glance from which it was imported
        item = {"record": self._record(there), "lend": lend}
        try:
            [result] = self._gateway.request_batched("exported", [item])
        except GatewayRefused as refused:
            result = {"outcome": "refused", "notes": [str(refused)]}
        # For an imported image a refusal is harmless: it just still counts as changed.
        if result["outcome"] == "refused" and not known and there["id"] not in self._unnoted:
            self._unnoted.add(there["id"])
            self._report.problem(there["id"], f"the registry has not recorded the image's export: {result['notes'][0]}")

    def _differences(self, there: Document, here: Document) -> list[str]:
        """Describe how Glance's image `there` differs from this zone's image.

        Times, sizes, hashes and reserved properties are ignored, because Glance sets them itself.
        """
        image = here["image"]
        without = [*TIMES, *OF_DATA]
        without += [f"property {name}" for name in (*there, *image) if name.startswith(_RESERVED_PREFIX)]
        theirs = fields_of(there, self._glance.members(there), without)
        return differences(theirs, fields_of(image, here["members"], without))

    def _write(self, there: Document, here: Document) -> Document:
        """Write the image's metadata, members, missing data and status to Glance, and return Glance's updated image."""
        glance = self._glance
        image = here["image"]
        uuid = image["id"]
        path = f"images/{image['id']}"
        self._patch(uuid, _changes(there, image))
        if image["visibility"] == "shared":
            self._share(image, here["members"])
        if "stores" in image and there["status"] == "queued":
            self._give_data(there, here)
        current: Document = glance.get(path)
        if {current["status"], image["status"]} == set(WITH_DATA):
            glance.send("POST", f"{path}/actions/{'reactivate' if image['status'] == 'active' else 'deactivate'}")
            current = glance.get(path)
        return current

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
            self._glance.send("PATCH", f"images/{uuid}", data=orjson.dumps(changes))

    def _share(self, image: Document, members: list[Document]) -> None:
        glance = self._glance
        path = f"images/{image['id']}/members"
        had = {member["member_id"]: member["status"] for member in glance.members(image)}
        wanted = {member["member_id"]: member["status"] for member in members}
        for project in had.keys() - wanted.keys():
            glance.send("DELETE", f"{path}/{quote(project, safe='')}")
        for project, status in wanted.items():
            if project not in had:
                glance.send("POST", path, json={"member": project})
            if status != had.get(project, "pending"):
                glance.send("PUT", f"{path}/{quote(project, safe='')}", json={"status": status})

    def _give_data(self, there: Document, here: Document) -> None:
        """Give Glance the image's data, by upload or by sharing the existing RBD image.

        An instance snapshot in Glance's own pool already has the name that Glance would give to an upload, so it is
        shared in place. If Glance doesn't reveal its pools, only a failed upload shows this case.
        """
        url = here["rbd_url"]
        is_its_pool = self._is_in_pool(url) if url else False
        if is_its_pool and self._lend_object(there, here):
            return
        try:
            self._upload(there["id"])
        except GlanceError as error:  # a refusal in the middle of a body looks like a lost connection
            status = error.status if isinstance(error, GlanceRefused) else 500
            if is_its_pool is None and status in (409, 500) and not self._is_for_new_glance:
                is_its_pool = True
                if self._lend_object(there, here):
                    return
            advice = " (Glance refuses its RBD location too: give this user the role service)" if is_its_pool else ""
            raise GlanceRefused(502, f"the upload failed: {error}{advice}") from None

    def _is_in_pool(self, url: str) -> bool | None:
        """Return whether Glance has a store in this URL's Ceph cluster and pool, or None if it hides its stores."""
        if (found := self._glance.get("info/stores/detail", 403, 404)) is None:
            return None
        pools = (store.get("properties", {}) for store in found["stores"] if store.get("type") == "rbd")
        fsid, pool, *_ = [*map(unquote, url.removeprefix("rbd://").split("/")), None]
        return any(properties.get("pool") == pool and properties.get("fsid") in (None, fsid) for properties in pools)

    def _upload(self, uuid: str) -> None:
        glance = self._glance
        next(self._gateway.data(uuid), None)  # begin no upload of data that can't be read
        body = _Body(lambda: self._report.counting("copied", glance.until_closed(self._gateway.data(uuid))))
        # No size is announced: with one, glance_store 5.7 hangs in the last segment of a large object in Swift.
        glance.send("PUT", f"images/{uuid}/file", data=body, headers={"Content-Type": "application/octet-stream"})

    def _lend_object(self, there: Document, here: Document) -> bool:
        """Hand the image's RBD object over to Glance in place, and return whether Glance accepted the location.

        The object is first marked here as belonging to Glance, so that no delete in between removes it.
        """
        self._remember(there, here, lend=True)
        self._gateway.request("settle")
        [current] = self._gateway.request_batched("show", [there["id"]])
        if current["image"] is None or current["owns_adopted"]:
            raise GatewayRefused("the image's data were not shared with Glance, since a delete here would remove them")
        if is_taken := self._add_location(here["image"], here["rbd_url"]):
            self._report.notes.append((there["id"], "its RBD image is Glance's now, and only borrowed here"))
        return is_taken

    def _add_location(self, image: Document, url: str) -> bool:
        """Add the location `url` to Glance's image, and return whether the image became active.

        This first tries a PATCH, which needs `show_multiple_locations`, and then the locations API, which needs v2.17
        and the role `service`.
        """
        uuid = image["id"]
        hashes = {name: image[name] for name in _HASHES}
        location = {"url": url, "metadata": {}, **({"validation_data": hashes} if all(hashes.values()) else {})}
        try:
            self._patch(uuid, [{"op": "add", "path": "/locations/-", "value": location}])
        except GlanceRefused:
            try:
                self._glance.send("POST", f"images/{uuid}/locations", json={"url": url})
            except GlanceRefused:
                return False
        deadline = time.monotonic() + RESPONSE_TIMEOUT_S
        while (current := self._glance.get(f"images/{uuid}"))["status"] != "active":
            if "os_glance_import_task" not in current or time.monotonic() > deadline:
                return False
            time.sleep(_POLL_S)
        return True


class _Body:
    """A request body that restarts from its first byte when the request is retried, as after a token has expired."""

    def __init__(self, pieces: Callable[[], Iterator[bytes]]) -> None:
        self._pieces = pieces

    def __iter__(self) -> Iterator[bytes]:
        return self._pieces()


def _has_other_data(there: Document, here: Document) -> bool:
    there = without_wrong_hashes(there, here)
    image = here["image"]
    names = ["size", "checksum"]
    if there.get("os_hash_algo") == image["os_hash_algo"]:
        names.append("os_hash_value")
    return any(there.get(name) and image[name] and there[name] != image[name] for name in names)


def _writable(image: Document) -> Document:
    properties = {name: value for name, value in properties_of(image).items() if not name.startswith(_RESERVED_PREFIX)}
    return properties | {name: image.get(name, False) for name in SETTABLE} | {"tags": sorted(image["tags"])}


def _changes(there: Document, image: Document) -> list[Document]:
    had = _writable(there)
    wanted = _writable(image)

    def change(op: str, name: str) -> Document:
        return {"op": op, "path": "/" + name.replace("~", "~0").replace("/", "~1")}

    removals = [change("remove", name) for name in had if name not in wanted]
    return removals + [
        change("replace" if name in had else "add", name) | {"value": value}
        for name, value in wanted.items()
        if name not in had or had[name] != value
    ]
