"""The classes with which `schema` declares the tables of the gateway's database, and the types of their keys.

A table is only a description. A transaction (`store.Txn`) takes it as an argument, and mypy checks the key and the row
against the table's type parameters.
"""

from typing import Any, Generic, Literal, NewType, TypeVar, final

UuidKey = NewType("UuidKey", bytes)
"""The 16 bytes of a UUID, as `catalogue_reads.key_of` returns them."""
NumberKey = NewType("NumberKey", bytes)
"""A number in 8 bytes, as `store.u64` returns it."""
DataKey = bytes
"""A data key in UTF-8."""
TextKey = bytes
"""A string in UTF-8."""
HashKey = bytes
"""The hash of a value that is too long or too secret for a key."""
CompoundKey = bytes
"""Several values in a row. The table's purpose lists them."""

Key = TypeVar("Key", bound=bytes)
Row = TypeVar("Row")


@final
class Raw:
    """The row type of a table whose values are not MessagePack. `Txn.get` and `Txn.put` read and write them."""


@final
class Empty:
    """The row type of a table that has only keys, such as an index. Each value is b""."""


def prefix_end(prefix: bytes) -> bytes:
    """Return the lowest key above all keys that start with `prefix`, for use as the end of a prefix scan."""
    trimmed = prefix.rstrip(b"\xff")
    return trimmed[:-1] + bytes([trimmed[-1] + 1])


class Table(Generic[Key, Row]):
    """The description of a set of rows with one purpose: where they are stored, and how they are decoded.

    The rows are in the stored table `name`. Their stored keys start with `prefix`, and are below `end` unless that is
    None. A transaction adds and removes the prefix, so callers never see it.

    `shared_as` is set for a table that many use cases and tasks read. A row that can't be decoded to that type raises
    `store.DamagedRow`. `convert_to` is the class to which a decoded row is converted, if it is not used as it is.
    """

    def __init__(
        self, name: str, prefix: bytes, end: bytes | None, purpose: str, shared_as: type | None, convert_to: type | None
    ) -> None:
        self.name = name
        self.prefix = prefix
        self.end = end
        self.purpose = purpose
        self.shared_as = shared_as
        self.convert_to = convert_to

    def __repr__(self) -> str:
        return f"{self.name}[{self.prefix.decode()}]" if self.prefix else self.name


class StoredTable(Table[Key, Row]):
    """A table that the database stores under its own name. Only such a table can be counted or quarantined."""

    def __init__(
        self, name: str, purpose: str, *, shared_as: type | None = None, convert_to: type[Row] | None = None
    ) -> None:
        super().__init__(name, b"", None, purpose, shared_as, convert_to)


class MetaTable(Table[Key, Row]):
    """A table whose rows are stored in the table `meta`, under keys that start with `prefix`."""

    def __init__(self, prefix: bytes, purpose: str, *, convert_to: type[Row] | None = None) -> None:
        super().__init__("meta", prefix, prefix_end(prefix), purpose, object, convert_to)


class MetaRow(Table[Literal[b""], Row]):
    """A single row of the table `meta`, stored under `key`. It acts as a table whose only key is b""."""

    def __init__(self, key: bytes, purpose: str, *, convert_to: type[Row] | None = None) -> None:
        super().__init__("meta", key, key + b"\x00", purpose, object, convert_to)


AnyTable = Table[Any, Any]
AnyStoredTable = StoredTable[Any, Any]
