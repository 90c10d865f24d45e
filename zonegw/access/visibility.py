"""The rules for which images a client may see. `policy` and `ownership` decide what it may do with them."""

from zonegw.access.identity import Identity
from zonegw.records import Access, MemberStatus

MEMBER_STATUSES: tuple[MemberStatus, ...] = ("pending", "accepted", "rejected")


def may_see(who: Identity, image: Access) -> bool:
    """Return whether `who` may see the image.

    Its owner and administrators may, and so may the members of a shared image, in any status. Every client may see
    public and community images, and shared images that had no owner in Glance.
    """
    return (
        image["owner"] == who.project
        or image["visibility"] in ("public", "community")
        or who.is_admin
        or is_shared_with(image, who.project)
        or (image["visibility"] == "shared" and "ownerless" in image)
    )


def is_shared_with(image: Access, project: str) -> bool:
    """Return whether the image is shared with `project`. Members count only while the image's visibility is
    `shared`.
    """
    return image["visibility"] == "shared" and project in image["members"]
