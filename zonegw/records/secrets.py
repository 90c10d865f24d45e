"""The properties by which an image refers to secrets in Barbican: its signature, and its encryption key."""

from collections.abc import Mapping
from typing import TypedDict

CERTIFICATE_PROPERTY = "img_signature_certificate_uuid"
KEY_PROPERTY = "cinder_encryption_key_id"


class Signature(TypedDict):
    """An image's signature properties, not validated.

    `certificate` is the signing certificate's ID as the image names it, which may differ from its ID in this zone's
    Barbican.
    """

    value: str
    hash_method: str
    key_type: str
    certificate: str


class SignatureCheck(TypedDict):
    """The inputs for verifying an image's signature later, without Barbican or a token.

    It has either the certificate's `public_key` in PEM, or the `refusal` that says why there is none."""

    signature: Signature
    public_key: str | None
    refusal: str | None


def signature_in(properties: Mapping[str, str]) -> Signature | None:
    """Return an image's signature. As in Glance, an image that lacks any of the four properties is unsigned."""
    try:
        return Signature(
            value=properties["img_signature"],
            hash_method=properties["img_signature_hash_method"],
            key_type=properties["img_signature_key_type"],
            certificate=properties[CERTIFICATE_PROPERTY],
        )
    except KeyError:
        return None


def key_to_delete(properties: Mapping[str, str]) -> str | None:
    """Return the ID of an image's encryption key, if Cinder has asked for its deletion with the image."""
    if properties.get("cinder_encryption_key_deletion_policy") == "on_image_deletion":
        return properties.get(KEY_PROPERTY)
    return None
