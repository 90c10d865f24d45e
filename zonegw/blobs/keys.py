"""Keys, by which locations and the ledger know a piece of data, and the names of those data in their store.

Data that a gateway has written have 32 random hexadecimal digits as both. Data that were in a store before have the key
DIGITS.owned.NAME, or DIGITS.borrowed.NAME if they remain another service's: those are never changed or deleted. The key
says it, so that it still holds after the zone's database is lost. Earlier releases neither serve nor delete such data.
NAME may end with ..PLACE: the number of a further directory, the suffix of a container, or `head` in Ceph.
"""

import hashlib
import re

from zonegw.errors import BadRequest
from zonegw.stores.interface import NAME_PATTERN, is_container, is_key, is_own, mint_key

_ADOPTED = re.compile(rf"[0-9a-f]{{32}}\.(owned|borrowed)\.({NAME_PATTERN})")


def adopted(name: str, *, is_borrowed: bool, seed: str | None = None) -> str:
    """A key for an object that is in a store already: a new one, or the same for each `seed`. Raises BadRequest."""
    digits = mint_key() if seed is None else hashlib.sha256(seed.encode()).hexdigest()[:32]
    key = f"{digits}.{'borrowed' if is_borrowed else 'owned'}.{name}"
    if not is_adopted(key):
        raise BadRequest(f"{name!r:.100} can't be adopted: it must be a plain name, such as a UUID with its dashes")
    return key


def owned(key: str) -> str:
    """The key under which borrowed data are deleted with their image. Nothing else may name their object."""
    return key.replace(".borrowed.", ".owned.", 1) if is_borrowed(key) else key


def borrowed(key: str) -> str:
    """The inverse of `owned`."""
    return key.replace(".owned.", ".borrowed.", 1) if key.startswith(".owned.", 32) else key


def is_adopted(key: str) -> bool:
    """No adopted name is like a key: that would be a second way to the data of another image."""
    found = _ADOPTED.fullmatch(key)
    return found is not None and not is_own(found[2].lower())


def is_borrowed(key: str) -> bool:
    return key.startswith(".borrowed.", 32)


def is_valid(key: str) -> bool:
    """Whether a store can have data for this key. An operator can register a location with any string."""
    return is_key(key) or is_adopted(key)


def name_of(key: str) -> str:
    """The name in the store for a key that `is_valid`. A pack or manifest has only its name."""
    return key if is_container(key) else key.split(".", 2)[-1]
