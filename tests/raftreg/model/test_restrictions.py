"""The images of which a restricted zone may register a copy."""

import pytest

from raftreg.model.restrictions import RestrictedZone


@pytest.mark.parametrize(
    ("owner", "visibility", "sha512", "is_allowed"),
    [
        ("demo", "private", None, True),
        ("other", "public", "ab" * 64, True),
        ("other", "public", None, False),
        ("other", "private", "ab" * 64, False),
    ],
)
def test_a_copy_of_another_projects_image_needs_read_access_and_a_digest(owner, visibility, sha512, is_allowed):
    image = {"owner": owner, "visibility": visibility, "status": "active", "locations": [], "members": {}}
    image |= {"os_hash_algo": "sha512", "os_hash_value": sha512}
    assert RestrictedZone.of("fra", ["demo"]).may_copy(image) == is_allowed
