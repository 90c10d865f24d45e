"""The ownership check for changes to images and metadata definitions, which applies in addition to the policy.

Glance checked the owner in its code for a long time, so its policy files have rules like `"modify_image": ""`.
"""

from zonegw.access.identity import Identity
from zonegw.errors import Forbidden
from zonegw.records import Access

# The policy alone decides who copies an image to another store. A member sets its own status, which `Members` checks.
_NOT_ONLY_FOR_OWNERS = frozenset({"copy_image", "copy_image_for_clones", "modify_member"})


def require_owner(action: str, who: Identity, target: Access, kind: str = "image") -> None:
    """Raise Forbidden unless `who` is an administrator, owns `target`, or need not own it for `action`."""
    by_service = action == "add_image_location" and "service" in who.roles
    if not (who.is_admin or target["owner"] == who.project or action in _NOT_ONLY_FOR_OWNERS or by_service):
        raise Forbidden(f"You are not permitted to change this {kind}: your project does not own it")
