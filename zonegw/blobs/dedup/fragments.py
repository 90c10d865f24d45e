"""Chooses the *fragments* of a parent: chunks that a new image stores again, although the store has them.

Each backup leaves a few chunks that later backups reuse. Without a limit, a server's image would be spread over the
packs of hundreds of nights, and each pack costs requests. So a backup merges the smallest of these remnants into its
own packs, as a log-structured merge tree merges its smallest runs. Garbage collection later frees the old packs.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.chunks import Chunk
from zonegw.blobs.dedup.layout import HOLE, Description, Run, Slots, Span
from zonegw.blobs.dedup.matching import Part, size_of

# A region of an image is examined in sections of this many full packs' size.
_SECTION_PACKS = 16
# The most uploads whose chunks a section uses without a merge: a first backup, and a week of changes.
_UPLOADS_MAX = 8
# The most small packs that a region uses without a merge. A pack is small if the region uses less than this fraction
# of a full pack's size from it.
_SMALL_PACKS_MAX = 4
_SMALL_PART = 1 / 4
# A merge also takes a piece that is at most this many times as large as all smaller pieces together. So a section's
# first backup is stored again once a third of it has changed, before garbage collection would rewrite its packs.
_SIZE_RATIO = 2
# A well-used pack whose runs have this many slots on average holds data that rarely change. It is never merged.
_LONG_RUN_SLOTS = 32
# No further merge begins once this fraction of a region's data is chosen. That spreads large merges over many nights.
_STORED_AGAIN_PART = 1 / 8

_Piece = list[Run]
"""Runs that are merged together or not at all: a section's runs from one upload, or a region's runs from one pack."""


class _Group(NamedTuple):
    """Pieces of an image, of which there should be at most `limit`."""

    pieces: list[_Piece]
    limit: int


class Fragments:
    """The stored chunks that the new `image` stores again. `pack_bytes` is the size of a full pack.

    Its methods block, and only one thread may call them at a time.
    """

    def __init__(self, image: Description, pack_bytes: int) -> None:
        self._image = image
        self._pack_bytes = pack_bytes
        self._slots: dict[bytes, Slots] = {}

    def choose(self, parent: Description, pages: bytes, start: int) -> None:
        """Choose the fragments in one region of `parent`, given the region's manifest pages and its offset `start`.

        Only a complete image of the same server has fragments, or for a build, another build of its project. So a
        server's first backup shares all that it can with its base image.
        """
        if not parent.sha512 or (parent.owner, parent.server) != (self._image.owner, self._image.server):
            return
        by_pack: dict[bytes, _Piece] = defaultdict(list)
        sections: dict[int, dict[bytes, _Piece]] = defaultdict(lambda: defaultdict(list))
        for run in layout.runs_in(pages):
            if run.pack != HOLE:
                by_pack[run.pack].append(run)
                sections[start // (_SECTION_PACKS * self._pack_bytes)][layout.upload_of(run.pack)].append(run)
            start += run.size
        small_packs = [piece for piece in by_pack.values() if _size(piece) < _SMALL_PART * self._pack_bytes]
        whole = {pack for pack, piece in by_pack.items() if self._is_whole(piece)}
        groups = [_Group(_without(by_upload.values(), whole), _UPLOADS_MAX) for by_upload in sections.values()]
        groups.sort(key=lambda group: len(group.pieces), reverse=True)
        left_bytes = _STORED_AGAIN_PART * sum(map(_size, by_pack.values()))
        chosen = set[Run]()
        for merge in _merges([_Group(small_packs, _SMALL_PACKS_MAX), *groups]):
            if left_bytes > 0:
                left_bytes -= _size(run for run in merge if run not in chosen)
                chosen.update(merge)
        for pack, first, slots, _ in chosen:
            self._slots[pack] = self._slots.get(pack, 0) | layout.consecutive(first, slots)

    def _is_whole(self, piece: _Piece) -> bool:
        """Return whether a pack is exempt from merging, given the runs of chunks that an image's region uses from it.

        It is if they are so large and long that storing them again would save no requests.
        """
        has_long_runs = sum(run.slots for run in piece) >= _LONG_RUN_SLOTS * len(piece)
        return has_long_runs and _size(piece) >= self._pack_bytes / 2

    def as_new(self, parts: list[Part], data: bytes = b"") -> tuple[list[Part], list[Span]]:
        """Return `parts` with a new chunk in place of each fragment, and the stored place of each of these fragments.

        The new chunks take their bytes from `data`, which are the bytes of `parts`. Without `data` they have none.
        """
        replaced: list[Part] = []
        places: list[Span] = []
        view = memoryview(data)
        offset = 0
        for part in parts:
            if isinstance(part, Span) and self._has_any(part):
                for number, (digest, size) in enumerate(zip(part.digests, part.sizes, strict=True)):
                    place = part.part(number, number + 1)
                    if self._has_any(place):
                        replaced.append(Chunk(digest, size, view[offset : offset + size]))
                        places.append(place)
                    else:
                        replaced.append(place)
                    offset += size
            else:
                replaced.append(part)
                offset += size_of(part)
        return replaced, places

    def _has_any(self, span: Span) -> bool:
        return bool(self._slots.get(span.pack, 0) & layout.consecutive(span.first, len(span.sizes)))


def _merges(groups: list[_Group]) -> list[list[Run]]:
    """Return the runs of the merges that these groups need, in the order of their urgency.

    A group above its limit merges its smallest pieces, so that half the limit is left. It is less urgent to add the
    pieces that are not much larger, which spares later merges.
    """
    urgent = []
    optional = []
    for pieces, limit in groups:
        if len(pieces) <= limit:
            continue
        by_size = sorted(pieces, key=_size)
        count = len(pieces) - limit // 2
        smallest = [run for piece in by_size[:count] for run in piece]
        merged_bytes = _size(smallest)
        similar: list[Run] = []
        for piece in by_size[count:]:
            if _size(piece) > _SIZE_RATIO * merged_bytes:
                break
            similar += piece
            merged_bytes += _size(piece)
        urgent.append(smallest)
        optional.append(similar)
    return urgent + optional


def _without(pieces: Iterable[_Piece], packs: set[bytes]) -> list[_Piece]:
    """Return what is left of `pieces` without their runs from these packs."""
    rests = ([run for run in piece if run.pack not in packs] for piece in pieces)
    return [rest for rest in rests if rest]


def _size(runs: Iterable[Run]) -> int:
    return sum(run.size for run in runs)
