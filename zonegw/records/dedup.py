"""Rows of the ledger that track deduplicated data."""

import msgspec


class ManifestRow(msgspec.Struct):
    """The ledger's record of one manifest.

    - `size`: the image's size; None until the manifest is durable.
    - `serial`: orders the writes to a store.
    - `entries`: its keys in the index `series`.
    - `added_bytes`: the bytes that its write added to the store, if known.
    - `verified_us`: all its packs were verified at this time or later.
    - `is_indexed`: the index `pack_references` lists it under its `family`.
    - `is_listed`: it was copied from another zone's chunk lists, without computing its sha512.
    - `revocable`: the image's UUID, if the copy was deleted only because it was not a last copy.

    `verified_us`, `family`, `is_indexed` and `is_listed` are optional.
    """

    store: str
    parents: list[str] = []
    size: int | None = None
    serial: int = 0
    is_deleted: bool = False
    entries: list[str] = []
    added_bytes: int | None = None
    verified_us: int = 0
    family: str = ""
    is_indexed: bool = False
    is_listed: bool = False
    revocable: str = ""


class DedupUsage(msgspec.Struct):
    """The totals of one deduplicating store. `stored_bytes` counts one copy of each object.

    `serial` grows with each write. `chores` grows with each event that calls for garbage collection.
    """

    images: int = 0
    uploaded_bytes: int = 0
    stored_bytes: int = 0
    serial: int = 0
    chores: int = 0
