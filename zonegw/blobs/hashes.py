"""What an image says about the hashes of its data. One that was adopted may have any algorithm, only md5, or none."""

import hashlib

from zonegw.records import Image


def sha512_of(image: Image) -> str | None:
    """The sha512 that every copy must have, if the image or one of its locations has it."""
    own = image["os_hash_value"] if image["os_hash_algo"] == "sha512" else None
    return own or next((at["sha512"] for at in image["locations"] if at["sha512"]), None)


def strongest(image: Image) -> tuple[str, str] | None:
    """Algorithm and value of the best hash that is known and can be computed here."""
    algorithm = image["os_hash_algo"] or ""
    value = image["os_hash_value"]
    if sha512 := sha512_of(image):
        return "sha512", sha512
    if value and algorithm in hashlib.algorithms_guaranteed and not algorithm.startswith("shake"):
        return algorithm, value.lower()
    return ("md5", image["checksum"].lower()) if image["checksum"] else None
