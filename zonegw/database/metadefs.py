"""Metadata definitions in the gateway's database: a copy of the registry's, so that clients can read them offline.

Changes come with the changefeed, in the transaction of their position. Before that, all namespaces are read once: after
a bootstrap, and by a release that is the first one to know them. A namespace that this gateway can't read is skipped;
its last good version stays.
"""

from typing import Annotated, Any

import msgspec

from zonegw.database.quarantine import skipped
from zonegw.database.store import Txn
from zonegw.records import Metadef, MetadefChange

_COMPLETE = b"metadefs.complete"
# The registry's limit. A longer name could be no key.
NAME_CHARS_MAX = 80


_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_CHARS_MAX)]
_Time = Annotated[int, msgspec.Meta(ge=0, le=253_402_300_799_000_000)]
_Schemas = dict[str, dict[str, Any]]


class _Named(msgspec.Struct):
    name: str


class _Object(_Named):
    properties: _Schemas = {}
    required: list[str] = []


class _ResourceType(_Named):
    prefix: str = ""


class _Definition(msgspec.Struct):
    visibility: str = "private"
    owner: str | None = None
    protected: bool = False
    properties: _Schemas = {}
    objects: list[_Object] = []
    tags: list[_Named] = []
    resource_type_associations: list[_ResourceType] = []


class _Metadef(msgspec.Struct):
    """What readers rely on."""

    namespace: _Name
    revision: int
    created_at: _Time
    updated_at: _Time
    definition: _Definition


class _Change(msgspec.Struct):
    namespace: _Name
    metadef: _Metadef | None


def get(txn: Txn, namespace: str) -> Metadef | None:
    """A namespace, or None."""
    if not 0 < len(namespace) <= NAME_CHARS_MAX:
        return None
    found: Metadef | None = txn.row("metadefs", namespace.encode("utf-8", "replace"))
    return found


def names(txn: Txn) -> list[str]:
    """The names of all namespaces, sorted."""
    return [key.decode() for key, _ in txn.scan("metadefs")]


def are_complete(txn: Txn) -> bool:
    """Whether the changefeed can be followed without reading all namespaces first."""
    return txn.get("meta", _COMPLETE) is not None


def begin_bootstrap(txn: Txn) -> None:
    """Changes may be missed. Readers keep what is here until `replace_all`."""
    txn.delete("meta", _COMPLETE)


def replace_all(txn: Txn, found: list[Metadef]) -> None:
    """The registry has these namespaces and no others."""
    for key, _ in list(txn.scan("metadefs")):
        txn.delete("metadefs", key)
    for metadef in found:
        with skipped("a namespace of metadata definitions"):
            msgspec.convert(metadef, _Metadef)
            txn.put_row("metadefs", metadef["namespace"].encode(), metadef)
    txn.put("meta", _COMPLETE, b"")


def apply(txn: Txn, change: MetadefChange) -> None:
    """Apply a change of the feed, unless a newer one was here when all namespaces were read."""
    with skipped("a change of metadata definitions"):
        msgspec.convert(change, _Change)
        known = get(txn, change["namespace"])
        key = change["namespace"].encode()
        if known is not None and known["revision"] > change["position"][1]:
            return
        if change["metadef"] is None:
            txn.delete("metadefs", key)
        else:
            txn.put_row("metadefs", key, change["metadef"])
