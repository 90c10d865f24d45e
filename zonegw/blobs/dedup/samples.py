"""Samples: a few digests of a stored image, by which a new one recognises it.

Nova does not say which backup a server was restored from, so only the data can. An image's chunks have come with
several uploads: its base, other servers, its own earlier days. Those of each upload are sampled densely at first, and
then ever more thinly: from any of them, the next sample is at most an eighth further.
"""

import heapq

from zonegw.blobs.dedup.layout import upload_of

SAMPLE_BYTES = 6
# Where there are more, those stay that stand for the most chunks.
_SAMPLES_MAX = 128
_GAP_MIN_CHUNKS, _GAP_DIVISOR = 4, 8


class Sampler:
    """Takes the chunks of an image in their order."""

    def __init__(self) -> None:
        # By upload: its chunks so far, and the number of the next one to take.
        self._counts: dict[bytes, list[int]] = {}
        self._taken: list[tuple[int, bytes]] = []

    def add(self, pack: bytes, *digests: bytes) -> None:
        counts = self._counts.setdefault(upload_of(pack), [0, 1])
        before, counts[0] = counts[0], counts[0] + len(digests)
        while (number := counts[1]) <= counts[0]:
            counts[1] += max(_GAP_MIN_CHUNKS, number // _GAP_DIVISOR)
            heapq.heappush(self._taken, (number, digests[number - before - 1][:SAMPLE_BYTES]))
            if len(self._taken) > _SAMPLES_MAX:
                heapq.heappop(self._taken)

    def uploads(self) -> list[bytes]:
        """The keys of those whose chunks the image has."""
        return list(self._counts)

    def samples(self) -> bytes:
        return b"".join(sorted({sample for _, sample in self._taken}))
