"""Members: the projects that an image is shared with.

Changes of members are updates of the image, so for this zone's images they work during a partition. Members have an
effect while the visibility is `shared`. The Images API v2 refuses them for other images; v1 creates every image that is
not public as a shared one, and lets clients prepare the members of a public one.
"""

from raftreg.listeners import time_slices
from zonegw.access import visibility
from zonegw.access.identity import Identity
from zonegw.config.limits import ITEMS_MAX
from zonegw.database import listing
from zonegw.errors import BadRequest, BodyTooLarge, Conflict, Forbidden, NotFound
from zonegw.images.attributes import check_string
from zonegw.images.images import Images
from zonegw.images.sizes import MEMBER_NAMES_MAX_BYTES, text_bytes
from zonegw.images.writes import Changes, Request
from zonegw.records import Image, Member, MemberChange


class SharedMember(Member):
    """An image's member record, together with the member's project ID and the image's ID."""

    member_id: str
    image_id: str


class Members:
    """The use cases that list and change the projects with which an image is shared.

    A member sees only its own entry. The image's owner and administrators see all members.
    """

    def __init__(self, images: Images, *, shared_only: bool) -> None:
        self._images = images
        self._shared_only = shared_only

    async def list_visible(self, who: Identity, uuid: str) -> list[SharedMember]:
        """Return the image's members that `who` may see, sorted by project ID."""
        image = await self._readable_image(who, uuid, "get_members")
        if not self._images.policy.allows("get_member", who, image):
            return []
        return [
            _member(image, project) for project in sorted(image["members"]) if self._may_see_member(who, image, project)
        ]

    async def show(self, who: Identity, uuid: str, project: str) -> SharedMember:
        try:
            image = await self._readable_image(who, uuid, "get_member")
        except Forbidden as error:  # as in Glance: for clients that wait until a member is gone
            raise NotFound(str(error)) from None
        if project not in image["members"] or not self._may_see_member(who, image, project):
            raise NotFound(f"{project} is not a member of image {uuid}")
        return _member(image, project)

    async def add(self, request: Request, uuid: str, project: str, *, can_share: bool = False) -> SharedMember:
        """Share the image with a project, as a `pending` member. Raises Conflict if the project is already a member."""
        image = self._writable_image(request, uuid, "add_member")
        if project in image["members"]:
            raise Conflict(f"Image {uuid} is shared with {project} already")
        self._check_projects(image, [project])
        changes = Changes(set_members={project: {"can_share": can_share}})
        return _member(await self._images.change(request, uuid, changes, "add_member"), project)

    async def set_status(self, request: Request, uuid: str, project: str, status: str) -> SharedMember:
        """Set a member's status, such as `accepted`. Only that project or an administrator may do so."""
        if status not in visibility.MEMBER_STATUSES:
            raise BadRequest(f"status must be one of {', '.join(visibility.MEMBER_STATUSES)}, not {status!r:.60}")
        image = self._writable_image(request, uuid, "modify_member")
        who = request.who
        if project not in image["members"] or not self._may_see_member(who, image, project):
            raise NotFound(f"{project} is not a member of image {uuid}")
        if project != who.project and not who.is_admin:
            raise Forbidden("Only the member itself can change its status")
        changes = Changes(set_members={project: {"status": status}})
        return _member(await self._images.change(request, uuid, changes, "modify_member"), project)

    async def remove(self, request: Request, uuid: str, project: str) -> None:
        image = self._writable_image(request, uuid, "delete_member")
        if project not in image["members"]:
            raise NotFound(f"{project} is not a member of image {uuid}")
        await self._images.change(request, uuid, Changes(remove_members=[project]), "delete_member")

    async def replace(self, request: Request, uuid: str, wanted: dict[str, bool]) -> None:
        """Share the image with exactly these projects, {project: can_share}. Members that stay keep their status."""
        image = self._writable_image(request, uuid, "add_member")
        self._check_projects(image, list(wanted), replacing=True)
        old = {project: member["can_share"] for project, member in image["members"].items()}
        changed: dict[str, MemberChange] = {
            project: {"can_share": can_share} for project, can_share in wanted.items() if old.get(project) != can_share
        }
        changes = Changes(set_members=changed, remove_members=sorted(set(image["members"]) - set(wanted)))
        if changes.remove_members:
            self._images.policy.require("delete_member", request.who, image)
        if changes:
            await self._images.change(request, uuid, changes, "add_member")
        else:
            await self._images.settle_unchanged()

    async def put(self, request: Request, uuid: str, project: str, can_share: bool | None) -> None:
        """Add a member or change its `can_share`. None keeps the present value, or means False for a new member."""
        image = self._writable_image(request, uuid, "add_member")
        old = image["members"].get(project)
        if old is not None and can_share in (None, old["can_share"]):
            return await self._images.settle_unchanged()
        self._check_projects(image, [project])
        changes = Changes(set_members={project: {"can_share": bool(can_share)}})
        await self._images.change(request, uuid, changes, "add_member")
        return None

    async def shared_with(self, who: Identity, project: str) -> list[tuple[int, bool]]:
        """Return (image number, can_share) for the images shared with `project`, whatever its member status.

        The result has at most `page_images_max` images, newest first. Raises Forbidden if `who` is neither in the
        project nor an administrator.
        """
        if project != who.project and not who.is_admin:
            raise Forbidden("Only members of the project can list what is shared with it")
        found: list[tuple[int, bool]] = []
        scopes = [listing.member_scope(project, s) for s in visibility.MEMBER_STATUSES]
        after: bytes | None = None
        while (after := self._read_shared(who, project, scopes, after, found)) is not None:
            await time_slices.give_way()
        return found

    def _read_shared(
        self,
        who: Identity,
        project: str,
        scopes: list[bytes],
        after: bytes | None,
        found: list[tuple[int, bool]],
    ) -> bytes | None:
        """Append the images shared with `project` to `found` until the time slice ends.

        Returns the index position after which to continue, or None if the list is complete.
        """
        txn = self._images.store.committed()
        for place, uuid in self._images.catalogue.walk(txn, scopes, "created_at", reverse=True, after=after):
            image = self._images.catalogue.get_cached(txn, uuid)
            if image and image["number"] and project in image["members"] and self._images.may_list(who, image):
                found.append((image["number"], _member(image, project)["can_share"]))
            if len(found) >= self._images.limits.page_images_max:
                return None
            if time_slices.is_over():
                return place
        return None

    # Rules.

    async def _readable_image(self, who: Identity, uuid: str, action: str) -> Image:
        image = self._images.show(who, uuid)
        self._check_shared(image)
        self._images.policy.require(action, who, image)
        return image

    def _writable_image(self, request: Request, uuid: str, action: str) -> Image:
        image = self._images.writable(self._images.store.read(), request.who, uuid, action)
        self._check_shared(image)
        return image

    def _check_shared(self, image: Image) -> None:
        if self._shared_only and image["visibility"] != "shared":
            raise Forbidden("Only shared images have members: set the image's visibility to shared")

    def _check_projects(self, image: Image, projects: list[str], *, replacing: bool = False) -> None:
        for project in projects:
            if not project:
                raise BadRequest("the member must be the ID of a project")
            check_string("member", project, self._images.limits.name_max_chars)
        after = set(projects) if replacing else {*image["members"], *projects}
        members_max = self._images.limits.members_max
        if len(after) > max(members_max, len(image["members"])):
            raise BodyTooLarge(f"an image can be shared with at most {members_max} projects")
        bytes_max = MEMBER_NAMES_MAX_BYTES * max(members_max, ITEMS_MAX) // ITEMS_MAX
        if text_bytes(after) > max(bytes_max, text_bytes(image["members"])):
            raise BodyTooLarge(f"the IDs of an image's members can have at most {bytes_max} bytes in all")

    @staticmethod
    def _may_see_member(who: Identity, image: Image, project: str) -> bool:
        return who.is_admin or image["owner"] == who.project or project == who.project


def _member(image: Image, project: str) -> SharedMember:
    return {"member_id": project, "image_id": image.get("spelling") or image["uuid"], **image["members"][project]}
