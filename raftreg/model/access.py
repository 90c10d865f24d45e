"""The access of a client's certificate: the kinds of request that an operator has allowed it by name.

The access is part of the certificate's subject, in the form `OU=client:ids,read`, so a renewal can't change it. Plain
`OU=client` has all four kinds. An operator takes a kind away by a revocation whose role is, for example,
`client:write`. `raftreg.api.rights` has the routes of each kind.
"""

from collections.abc import Iterable, Mapping

Access = frozenset[str]

KINDS: Mapping[str, str] = {
    "ids": "allocate IDs",
    "monitor": "read metrics and the status of peers and zones",
    "read": "read the metadata of all projects' images and servers",
    "write": "also create, change, publish and delete any image",
}
"""Each kind of access, with what it allows."""
FULL: Access = frozenset(KINDS)
DEFAULT: Access = frozenset({"ids"})
ROLES: Mapping[str, str] = {kind: f"client:{kind}" for kind in KINDS}
"""The name of each kind in the table of rights and in revocations."""


def parse(names: Iterable[str]) -> Access:
    """Return the access that these kinds give. Raises ValueError for an unknown kind.

    `write` includes `read`, since the response to a write has the image.
    """
    access = frozenset(names)
    if unknown := access - FULL:
        raise ValueError(f"{min(unknown)!r} is no kind of access: use {', '.join(KINDS)}")
    return access | {"read"} if "write" in access else access


def describe(access: Access) -> str:
    """Return the access as the option --access takes it, or "none"."""
    return ",".join(sorted(access)) or "none"


def to_role(access: Access) -> str:
    """Return the role in the subject of a client's certificate with this access."""
    return "client" if access == FULL else f"client:{describe(access)}"


def from_role(role: str) -> Access | None:
    """Return the access that the role in a certificate's subject gives, or None if it is not a client's role."""
    if role == "client":
        return FULL
    return FULL.intersection(role.removeprefix("client:").split(",")) if role.startswith("client:") else None
