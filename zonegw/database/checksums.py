"""The checksums of a gateway's rows, in its own LMDB environment and in the replicated state of its group.

A row is stored as a CRC-32, followed by its value. The CRC covers the *coded key*, which is the code of the row's table
and its key, and then the value. So a row also fails its checksum if its key has changed, or if it is read from a page
of another table.
"""

from struct import Struct
from typing import Final, get_args
from zlib import crc32

from zonegw.database import schema
from zonegw.database.table import Empty, Raw

CODES: Final = {table.name: bytes((code,)) for code, table in enumerate(schema.STORED, 1)}
SEEDS: Final = {name: crc32(code) for name, code in CODES.items()}
"""The CRC of each table's code, from which that of a key continues."""
CHECKSUM_BYTES: Final = 4
pack_checksum: Final = Struct(">I").pack
UNDECODABLE: Final = b"\xc1"
"""A byte with which no MessagePack begins."""
DECODED_TABLES: Final = frozenset(
    table.name for table in schema.STORED if get_args(vars(table)["__orig_class__"])[1] not in (Raw, Empty)
)
"""The stored tables whose rows are MessagePack. Their readers set a row aside if they can't decode it."""

_POLYNOMIAL = 0xEDB88320
# Up to this length, a CRC-32 tells one flipped bit from any two.
_CORRECTABLE_BYTES_MAX = 11_450


def with_checksum(coded_key: bytes, value: bytes) -> bytes:
    """Return the row as it is stored: the checksum, followed by `value`."""
    return pack_checksum(crc32(value, crc32(coded_key))) + value


def is_intact(coded_key: bytes, row: bytes) -> bool:
    return row == with_checksum(coded_key, row[CHECKSUM_BYTES:])


def checksum(row: bytes | None) -> int:
    """Return a stored row's checksum as an integer; 0 for None."""
    return 0 if row is None else int.from_bytes(row[:CHECKSUM_BYTES], "big")


def corrected(coded_key: bytes, row: bytes) -> tuple[bytes, bytes] | None:
    """Return the original coded key and value of a row in which one bit has flipped; None for any other corruption.

    A CRC is linear: the difference between the stored and the actual one depends only on the place of the flipped bit.
    """
    covered = bytearray(coded_key + row[CHECKSUM_BYTES:])
    if len(row) < CHECKSUM_BYTES or len(covered) > _CORRECTABLE_BYTES_MAX:
        return None
    difference = crc32(covered) ^ checksum(row)
    if difference.bit_count() == 1:  # the bit is in the checksum
        return coded_key, row[CHECKSUM_BYTES:]
    effect = 1
    for bit in range(8 * len(covered) - 1, 7, -1):  # the code of the table is not stored, so it can't flip
        effect = effect >> 1 ^ (_POLYNOMIAL if effect & 1 else 0)
        if effect == difference:
            covered[bit // 8] ^= 1 << bit % 8
            return bytes(covered[: len(coded_key)]), bytes(covered[len(coded_key) :])
    return None
