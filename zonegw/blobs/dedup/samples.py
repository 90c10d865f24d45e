"""Chooses *samples*: a few chunk digests of a stored image, by which a new image with similar content finds it.

Nova does not record which backup a server was restored from, so only the data can show it. An image's chunks were
stored by several uploads: of its base image, of other servers, and of its own earlier backups. Each upload's chunks are
sampled with growing gaps: after its chunk number N, the gap is N/8 chunks, but at least four.

In this package, any image without a server is called a *build*. Its samples are keys of an index, so the next build
finds it among any number of images.
"""

import heapq
import re
from collections.abc import Iterable
from hashlib import blake2b

from zonegw.blobs.dedup.chunks import ZEROS
from zonegw.blobs.dedup.layout import Description, Span, upload_of

SAMPLE_BYTES = 6
# Beyond this number, the samples that represent the most chunks are kept.
_SAMPLES_MAX = 128
_GAP_MIN_CHUNKS = 4
_GAP_DIVISOR = 8
# Only chunks whose digest begins with a lower byte are samples of builds. So an upload looks up one new chunk in eight.
_ELIGIBLE_BELOW = 32
# Each sample of a build is a row: 40 to 80 for 1 GiB, and at most 150 for 1 TiB.
_BUILD_GAP_DIVISOR = 4
_DATES_AND_PUNCTUATION = re.compile(r"(\d{4}[-._]\d\d[-._]\d\d|\d{6,})[-._:\d]*|[\W_]")


class Sampler:
    """Chooses a few chunk digests by which later uploads can recognize a server's image. Add the chunks in order."""

    def __init__(self) -> None:
        # By upload: its chunks so far, and the number of the next one to take.
        self._counts: dict[bytes, list[int]] = {}
        self._taken: list[tuple[int, bytes]] = []

    def add(self, pack: bytes, *digests: bytes) -> None:
        counts = self._counts.setdefault(upload_of(pack), [0, 1])
        before = counts[0]
        counts[0] += len(digests)
        while (number := counts[1]) <= counts[0]:
            counts[1] += max(_GAP_MIN_CHUNKS, number // _GAP_DIVISOR)
            heapq.heappush(self._taken, (number, digests[number - before - 1][:SAMPLE_BYTES]))
            if len(self._taken) > _SAMPLES_MAX:
                heapq.heappop(self._taken)

    def uploads(self) -> list[bytes]:
        """Return the keys of the uploads that wrote the packs which the image uses."""
        return list(self._counts)

    def samples(self) -> bytes:
        return b"".join(sorted({sample for _, sample in self._taken}))


class BuildSampler:
    """Chooses a few chunk digests by which later uploads can recognize an image without a server (a *build*). Add the
    chunks in order.

    It samples all chunks, and separately the chunks that the build has added to the store, which distinguish it from
    earlier builds.
    """

    def __init__(self, manifest: Description) -> None:
        self._upload = bytes.fromhex(manifest.id)
        self._taken = {of_name(manifest.name or "")}
        # The eligible chunks so far, and the number of the next one to take.
        self._all = [0, 1]
        self._added = [0, 1]

    def add(self, span: Span) -> None:
        for sample in eligible(span.digests):
            counters = (self._all, self._added) if upload_of(span.pack) == self._upload else (self._all,)
            for counts in counters:
                counts[0] += 1
                if counts[0] == counts[1]:
                    counts[1] += max(1, counts[1] // _BUILD_GAP_DIVISOR)
                    self._taken.add(sample)

    def samples(self) -> bytes:
        return b"".join(sorted(self._taken))


def eligible(digests: Iterable[bytes]) -> list[bytes]:
    """Return the prefixes of the chunk `digests` that qualify as search keys for similar images: about one in eight."""
    return [digest[:SAMPLE_BYTES] for digest in digests if digest[0] < _ELIGIBLE_BELOW and digest != ZEROS]


def of_name(name: str) -> bytes:
    """Return a short hash of an image's name that ignores case, dates and punctuation, for use as a sample.

    "Debian 12 (20260101)" and "debian-12" have the same hash.
    """
    return blake2b(_DATES_AND_PUNCTUATION.sub("", name.lower()).encode(), digest_size=SAMPLE_BYTES).digest()


def split(samples: bytes) -> list[bytes]:
    return [samples[start : start + SAMPLE_BYTES] for start in range(0, len(samples), SAMPLE_BYTES)]
