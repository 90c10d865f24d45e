"""Metadata definitions in the gateway's database: a copy of the registry's, so that clients can read them offline.

All namespaces are read once after a bootstrap. Later changes come with the changefeed, and commit with their feed
position. An invalid change is skipped, so the namespace's last good version stays.
"""

from hashlib import blake2b
from typing import Annotated, Any, cast

import msgspec

from zonegw.database import schema
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn
from zonegw.records import Metadef, MetadefChange, StoredMetadef

# The registry's limit for the name of a namespace. A longer name might not fit into an LMDB key.
NAME_CHARS_MAX = 80
# How many deleted namespaces are remembered: as many as the registry can hold at once.
DELETED_MAX = 500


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
    """The schema that a namespace from the registry must match, because readers rely on these fields."""

    namespace: _Name
    revision: int
    created_at: _Time
    updated_at: _Time
    definition: _Definition


class _Change(msgspec.Struct):
    namespace: _Name
    metadef: _Metadef | None


def get(txn: Txn, namespace: str) -> Metadef | None:
    """Return the metadata definitions of `namespace`, or None if the gateway has no such namespace."""
    if not 0 < len(namespace) <= NAME_CHARS_MAX:
        return None
    return txn.row(schema.METADEFS, namespace.encode("utf-8", "replace"))


def names(txn: Txn) -> list[str]:
    """Return the names of all namespaces of metadata definitions, sorted."""
    return [key.decode() for key, _ in txn.scan(schema.METADEFS)]


def are_complete(txn: Txn) -> bool:
    """Return whether all namespaces were read since the last bootstrap, so that the changefeed keeps them current."""
    return txn.get(schema.METADEFS_COMPLETE) is not None


def begin_bootstrap(txn: Txn) -> None:
    """Mark the metadata definitions as incomplete, because a reload of the catalogue (bootstrap) skips their changes in
    the changefeed.

    Readers see the stored namespaces until `replace_all`.
    """
    txn.delete(schema.METADEFS_COMPLETE)


def replace_all(txn: Txn, namespaces: list[Metadef]) -> None:
    """Replace all stored namespaces by the registry's list, and mark them as complete.

    A namespace that is invalid in the list keeps its last good version, if it has one. One that a restore has
    reverted keeps its narrower access, and is marked as `withheld`. One whose delete it has undone is private.
    """
    stored = dict(txn.scan(schema.METADEFS))
    deleted = txn.row(schema.DELETED_METADEFS) or {}
    for key in stored:
        txn.delete(schema.METADEFS, key)
    for metadef in namespaces:
        with skip_bad_record("a namespace of metadata definitions"):
            key = metadef["namespace"].encode()
            try:
                msgspec.convert(metadef, _Metadef)
            except msgspec.ValidationError:
                if key in stored:
                    # Any change must replace this version, even from a restored registry with lower revisions.
                    txn.put_row(schema.METADEFS, key, txn.decode(schema.METADEFS, key, stored[key]) | {"revision": 0})
                raise
            txn.put_row(schema.METADEFS, key, cast("StoredMetadef", metadef))
            if key in stored:
                _keep_withdrawal(txn, key, txn.decode(schema.METADEFS, key, stored[key]), metadef)
            elif (record := deleted.get(_hashed(metadef["namespace"]))) is not None:
                _keep_withdrawal(txn, key, _as_deleted(metadef, *record), metadef)
    gone: list[Metadef] = []
    for key, value in stored.items():
        with skip_bad_record("a namespace of metadata definitions"):
            if txn.get(schema.METADEFS, key) is None:
                gone.append(txn.decode(schema.METADEFS, key, value))
    _record_deleted(txn, gone)
    txn.put(schema.METADEFS_COMPLETE, b"", b"")


def _keep_withdrawal(txn: Txn, key: bytes, known: StoredMetadef, metadef: Metadef) -> None:
    """Store the registry's `metadef` with the access of the `known` version, if that is newer and grants less."""
    is_newer = "withheld" in known or known["revision"] > metadef["revision"]
    if not is_newer or known["updated_at"] <= metadef["updated_at"]:
        return
    definition = metadef["definition"].copy()
    if definition.get("visibility") == "public":
        definition["visibility"] = known["definition"].get("visibility", "private")
    if (owner := known["definition"].get("owner")) is None:
        definition.pop("owner", None)
    else:
        definition["owner"] = owner
    if definition != metadef["definition"]:
        capped: StoredMetadef = {
            **metadef,
            "definition": definition,
            "updated_at": known["updated_at"],
            "withheld": True,
        }
        txn.put_row(schema.METADEFS, key, capped)


def _record_deleted(txn: Txn, last_versions: list[Metadef]) -> None:
    """Remember deleted namespaces. Only hashes are stored, because a restricted zone also drops the namespaces of
    projects that it may no longer know.
    """
    if not last_versions:
        return
    deleted = dict(txn.row(schema.DELETED_METADEFS) or {})
    for last in last_versions:
        name = _hashed(last["namespace"])
        deleted.pop(name, None)
        deleted[name] = _hashed(last["definition"].get("owner")), last["updated_at"]
    txn.set_row(schema.DELETED_METADEFS, dict([*deleted.items()][-DELETED_MAX:]))


def _as_deleted(metadef: Metadef, hashed_owner: str, updated_at: int) -> StoredMetadef:
    """Return the access that a deleted namespace may have if a restore revives it as `metadef`: private, and without
    an owner unless that was its last one. It counts as just newer than the last change, at `updated_at`.
    """
    owner = metadef["definition"].get("owner")
    definition = {"owner": owner if _hashed(owner) == hashed_owner else None}
    return {**metadef, "definition": definition, "updated_at": updated_at + 1, "withheld": True}


def _hashed(name: str | None) -> str:
    return blake2b((name or "").encode(), digest_size=16).hexdigest()


def withheld(txn: Txn) -> list[StoredMetadef]:
    """Return the namespaces to which the registry grants access that was withdrawn before a restore."""
    found = []
    for key, value in txn.scan(schema.METADEFS):
        with skip_bad_record("a namespace of metadata definitions"):
            if "withheld" in (metadef := txn.decode(schema.METADEFS, key, value)):
                found.append(metadef)
    return found


def apply(txn: Txn, change: MetadefChange) -> None:
    """Apply a namespace's change from the changefeed, unless the stored namespace is newer."""
    with skip_bad_record("a change of metadata definitions"):
        msgspec.convert(change, _Change)
        known = get(txn, change["namespace"])
        key = change["namespace"].encode()
        if known is not None and known["revision"] > change["position"][1]:
            return
        if change["metadef"] is None:
            txn.delete(schema.METADEFS, key)
            _record_deleted(txn, [] if known is None else [known])
        else:
            txn.put_row(schema.METADEFS, key, cast("StoredMetadef", change["metadef"]))
