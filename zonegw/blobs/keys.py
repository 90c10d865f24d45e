"""Data keys, which identify data in locations and in the ledger, and their mapping to object names in a store.

For data that a gateway has written, key and name are the same 32 random hexadecimal digits. *Adopted* data are objects
that were in the store before. Their key is DIGITS.owned.NAME, or DIGITS.borrowed.NAME if they remain another service's
property; *borrowed* data are never changed or deleted. The key carries this distinction, so that it survives the loss
of the zone's database.

NAME may end with ..PLACE: the number of an additional directory, the suffix of a container, or `head` in Ceph.
"""

import hashlib
import re

from zonegw.errors import BadRequest
from zonegw.stores.interface import NAME_PATTERN, is_container, is_key, is_own, mint_key

_ADOPTED = re.compile(rf"[0-9a-f]{{32}}\.(owned|borrowed)\.({NAME_PATTERN})")


def adopted(name: str, *, is_borrowed: bool, seed: str | None = None) -> str:
    """Return a data key for an existing object `name`: a random key, or one derived from `seed`.

    With `is_borrowed`, gateways never change or delete the object. Raises BadRequest for an unsuitable name.
    """
    digits = mint_key() if seed is None else hashlib.sha256(seed.encode()).hexdigest()[:32]
    key = f"{digits}.{'borrowed' if is_borrowed else 'owned'}.{name}"
    if not is_adopted(key):
        raise BadRequest(f"{name!r:.100} can't be adopted: it must be a plain name, such as a UUID with its dashes")
    return key


def owned(key: str) -> str:
    """Convert a `.borrowed.` key to its `.owned.` form, under which the data are deleted with their image.

    Nothing else may use the object then. Other keys are returned unchanged.
    """
    return key.replace(".borrowed.", ".owned.", 1) if is_borrowed(key) else key


def borrowed(key: str) -> str:
    """Convert an `.owned.` key to its `.borrowed.` form, whose data are never deleted. Other keys are unchanged."""
    return key.replace(".owned.", ".borrowed.", 1) if key.startswith(".owned.", 32) else key


def is_adopted(key: str) -> bool:
    """Return whether `key` refers to an object that another service has written (DIGITS.owned/borrowed.NAME).

    A NAME that looks like a gateway's own is rejected, because it would give access to another image's data.
    """
    match = _ADOPTED.fullmatch(key)
    return match is not None and not is_own(match[2].lower())


def is_borrowed(key: str) -> bool:
    return key.startswith(".borrowed.", 32)


def is_valid(key: str) -> bool:
    """Return whether `key` is a well-formed data key. An operator can register a location with any string."""
    return is_key(key) or is_adopted(key)


def name_of(key: str) -> str:
    """Return the object name in the data store for a valid key. Names of packs and manifests are returned unchanged."""
    return key if is_container(key) else key.split(".", 2)[-1]
