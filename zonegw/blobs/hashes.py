"""Selects the hash with which to verify an image's data.

An image that was taken over from Glance may have a hash of any algorithm, only md5, or none.
"""

import hashlib

from zonegw.records import Image


def sha512_of(image: Image) -> str | None:
    """Return the sha512 of the image's data, from the image or one of its locations; None if neither has it."""
    own = image["os_hash_value"] if image["os_hash_algo"] == "sha512" else None
    return own or next((location["sha512"] for location in image["locations"] if location["sha512"]), None)


def strongest(image: Image) -> tuple[str, str] | None:
    """Return the algorithm and value of the hash with which to verify the image; None if it has no usable hash.

    The order of preference is sha512, the image's `os_hash_algo` if it is supported here, and md5.
    """
    algorithm = image["os_hash_algo"] or ""
    value = image["os_hash_value"]
    if sha512 := sha512_of(image):
        return "sha512", sha512
    if value and algorithm in hashlib.algorithms_guaranteed and not algorithm.startswith("shake"):
        return algorithm, value.lower()
    return ("md5", image["checksum"].lower()) if image["checksum"] else None
