"""Rewrites project IDs in images, so that a project keeps its images when it is added to `[auth.projects]`.

The project's users then act under the catalogue's ID instead of the local Keystone's ID. So the zone's leader writes
the catalogue's ID into the images, as owner and as member. Images of other zones keep their owner, so that their users
don't lose them if an operator swaps the two IDs of an entry by mistake.
"""

import logging
from collections.abc import AsyncIterator, Mapping
from typing import cast

from raftreg.service.human_values import keystone_form
from raftreg.service.problems import Problem
from raftreg.service.workers import Due, Worker
from zonegw.access.identity import Identity
from zonegw.access.visibility import MEMBER_STATUSES
from zonegw.database import listing
from zonegw.database.store import Txn
from zonegw.errors import Conflict, GatewayError
from zonegw.images.images import Images
from zonegw.images.scan import images_in
from zonegw.images.writes import Changes, Request
from zonegw.records import Image

logger = logging.getLogger(__name__)

# Images with a local ID can come later too: by an undelete, a share, or a gateway that has not been restarted yet.
POLL_S = 60.0
_RETRY_S = 5.0
_RETRIED_MAX = 1000
_REQUEST = Request(Identity("zonegw", "", frozenset()))


class Remapping:
    """Replaces local project IDs in images by the catalogue's IDs.

    `projects` maps each local ID to the catalogue's ID. `problem` reports images that still have a local ID.
    """

    def __init__(self, images: Images, projects: Mapping[str, str]) -> None:
        self._images = images
        self._projects = {local: shared for local, shared in projects.items() if local != shared}
        self.problem = Problem("project map", logger, of_leader=True)

    def worker(self) -> Worker:
        """Return the worker that periodically remaps the images of all mapped projects. It must run as a writer."""
        return Worker(self._remap_all, POLL_S)

    async def _remap_all(self) -> Due | None:
        left = 0
        first = None
        for local, shared in self._projects.items():
            async for uuid, reason in self._remap(local, shared):
                left += 1
                first = first or f"image {uuid} keeps the project ID {local}, because {reason}"
        if left:
            self.problem.set(f"images with a local ID of [auth.projects] are hidden from its users ({left}): {first}")
        else:
            self.problem.clear()
        return Due(_RETRY_S) if 0 < left <= _RETRIED_MAX else None

    async def _remap(self, local: str, shared: str) -> AsyncIterator[tuple[str, str]]:
        """Replace project ID `local` by `shared` in images. Yield (UUID, reason) for each image that keeps it."""
        zone = self._images.zone
        is_used_elsewhere = False
        async for image in images_in(self._images, [listing.owner_scope(local)]):
            if image["home_zone"] != zone:
                is_used_elsewhere = True
                reason: str | None = (
                    f"it belongs to zone {image['home_zone']}. Check that the entry in [auth.projects] has the local "
                    "ID on the left; then add it in that zone too, or run "
                    f"`raftreg image update UUID --owner {shared}`"
                )
            else:
                reason = await self._change(image["uuid"], local, shared)
            if reason:
                yield image["uuid"], reason
        async for image in images_in(self._images, [listing.member_scope(local, status) for status in MEMBER_STATUSES]):
            if image["home_zone"] != zone and is_used_elsewhere:
                yield image["uuid"], "other zones use that ID too"
            elif reason := await self._change(image["uuid"], local, shared):
                yield image["uuid"], reason

    async def _change(self, uuid: str, local: str, shared: str) -> str | None:
        """Replace the project ID `local` by `shared` in one image. Return the reason if that is impossible now."""
        images = self._images
        # Correcting the typo later would not give the images back.
        if (meant := keystone_form(shared)) not in (None, shared):
            return f"the entry in [auth.projects] has {shared!r}, which looks like a mistake: write {meant}"
        try:
            with images.store.transaction(grows=True) as txn:
                if (image := images.catalogue.get(txn, uuid)) is None:
                    return None
                if not (changes := _changes(image, local, shared)):
                    return None
                self._check(txn, image, changes)
                position = images.append_update(txn, _REQUEST, image, changes)
            # The registry refuses the write while the image's zone is unreachable. Wait for the result, or a refused
            # write would be parked.
            if image["home_zone"] != images.zone:
                await images.settle(image, position)
        except GatewayError as error:
            return error.message
        logger.warning("image %s now has project ID %s instead of %s, as [auth.projects] maps it", uuid, shared, local)
        return None

    def _check(self, txn: Txn, image: Image, changes: Changes) -> None:
        images = self._images
        images.check_changeable(txn, image)
        if not image.get("parked") and next(images.queue.parked_of(txn, image["uuid"]), None):
            raise Conflict("the registry has refused a change of the image: see `zonegw parked list`")
        if image.get("imported"):  # a changed image would no longer follow Glance
            raise Conflict(
                "the image's import from Glance is not finished: repeat `zonegw glance import`, or finish it"
            )
        members = {**image["members"], **changes.set_members}
        if not images.catalogue.shows(cast("Image", {**image, **changes.set, "members": members})):
            raise Conflict("registry.tenants lacks the ID to which [auth.projects] maps the project: add it")


def _changes(image: Image, local: str, shared: str) -> Changes:
    changes = Changes({"owner": shared} if image["owner"] == local else {})
    if (member := image["members"].get(local)) is not None:
        changes.remove_members.append(local)
        other = image["members"].get(shared)
        if other is None or other["status"] == "pending":
            changes.set_members[shared] = {"status": member["status"], "can_share": member["can_share"]}
    return changes
