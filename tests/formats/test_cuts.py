"""Data are cut where release 0.2.0 cut them. Otherwise new backups would silently share nothing with stored ones."""

import hashlib

from zonegw.blobs.dedup import chunks


def test_random_data_zeros_and_text_give_the_chunks_that_the_release_made():
    """The expected values are from the release's code. They never change with deduplication format 1."""
    text = b"".join(b"line %d\n" % number for number in range(20_000))
    cutter = chunks.Cutter()
    found = cutter.take([hashlib.shake_128().digest(1 << 22), bytes(300_000), text]) + cutter.take([])
    sizes, digests = [chunk.size for chunk in found], [chunk.digest for chunk in found]
    assert sizes[:6] == [12579, 13109, 13551, 13020, 11133, 13025]
    assert (len(sizes), min(sizes), max(sizes), digests.count(chunks.ZEROS)) == (284, 4230, 65536, 3)
    assert hashlib.sha256(b"".join(digests)).hexdigest() == (
        "3f8c261dcae2ee2ff2f4bad301840827338a1d9359ed24015c871339d8660fe8"
    )
