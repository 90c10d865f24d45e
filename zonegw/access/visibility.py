"""Which images an identity may see. What it may do with them is decided by `policy` and `ownership`."""

from zonegw.access.identity import Identity
from zonegw.records import Access, MemberStatus

MEMBER_STATUSES: tuple[MemberStatus, ...] = ("pending", "accepted", "rejected")


def may_see(who: Identity, image: Access) -> bool:
    """Whether `who` may see the image: as its owner, an administrator or a member in any status; a public or community
    image is visible to all, and so is a shared one that had no owner in Glance."""
    return (
        image["owner"] == who.project
        or image["visibility"] in ("public", "community")
        or who.is_admin
        or is_shared_with(image, who.project)
        or (image["visibility"] == "shared" and "ownerless" in image)
    )


def is_shared_with(image: Access, project: str) -> bool:
    """Whether the image is shared with the project. Members have no effect while the visibility is another one."""
    return image["visibility"] == "shared" and project in image["members"]
