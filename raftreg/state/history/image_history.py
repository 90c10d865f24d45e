"""The history of an image: who created, shared, changed or deleted it. Each such event is called an *act*.

A write only appends its change record to the changefeed. When compaction removes the record, its acts are added to one
row of their image. So a history is that row, followed by the acts that are still in the changefeed.

A new act never displaces an older one. For each user and kind, the first acts are kept, and later acts are only counted
in the last kept one. The row of a deleted image is keyed by the revision of the delete, and expires in that order.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple, cast

from raftreg.state.context import Context
from raftreg.state.encoding.tables import (
    CHANGES,
    ENDED_HISTORIES,
    View,
    change_key,
    ended_history_key,
    history_key,
    pack,
    prefix_end,
    u64,
    unpack,
    unpack_row,
    uuid_key,
)
from raftreg.state.history import kept_acts
from raftreg.state.limits import COMPACT_BYTES_MAX, COMPACT_ROWS_MAX
from raftreg.state.schema import Act, ActKind, DeletedImage, Image, ImageChange
from raftreg.state.validators.image_rules import MEMBER_PREFIX

ACTS_OF_USER_MAX = 8
"""The most events of one kind and caller (user and certificate) that an image's history keeps. For `shared` and
`unshared`, the limit is SHARES_OF_USER_MAX.
"""
SHARES_OF_USER_MAX = 128
ACTS_MAX = 384
"""The length from which an image's history adds only each caller's first event of each kind, and counts the others. One
caller (user and certificate) can't reach it alone.
"""
ACTS_WITH_USER_MAX = 512
"""The length of a history from which events of further users are counted anonymously. A delete is always kept."""
TEXT_BYTES_MAX = 128
"""The length to which strings in a history are truncated. Keystone's IDs have 32 or 64 characters."""
# Limits of what one page of a history reads from the changefeed. That takes a few milliseconds.
_SCAN_ROWS_MAX = 4000
_SCAN_BYTES_MAX = 8 << 20
_PAGE_ACTS_MAX = 500
# A change record names its image within its first bytes.
_HEAD_BYTES = 160


class StoredAct(NamedTuple):
    """One event of an image's history (an `Act`), as the tuple that is stored."""

    revision: int
    time: int
    act: ActKind
    detail: str | None
    user: str | None = None
    project: str | None = None
    zone: str | None = None
    certificate: str | None = None
    request_id: str | None = None
    more: int = 0
    until: int | None = None


def acts_of(change: ImageChange) -> list[StoredAct]:
    """Return the history events that a change record contains. An update that changed nothing has none."""
    actor = cast("Mapping[str, str | None]", change["actor"])
    actor_fields = [_truncate(actor.get(name)) for name in ("user", "project", "zone", "certificate", "request_id")]
    events = list(_notable_acts(change))
    if not events and change["changed"]:
        events = [("changed", ", ".join(change["changed"]))]
    return [
        StoredAct._make((change["revision"], change["time"], act, _truncate(text), *actor_fields, 0, None))
        for act, text in events
    ]


def _notable_acts(change: ImageChange) -> Iterator[tuple[ActKind, str | None]]:
    if "deleted" in change:
        yield "deleted", None
        return
    image = change["image"]
    changed = change["changed"]
    if change["version"] == 1 or (change["op"] == "import_image" and not changed):
        yield "created", image["visibility"]
    if "status" in changed and image["status"] == "active":
        yield "uploaded" if "locations" in changed else "reactivated", None
    if "status" in changed and image["status"] == "deactivated":
        yield "deactivated", None
    if "visibility" in changed:
        yield "visibility", image["visibility"]
    if "owner" in changed:
        yield "owner", image["owner"]
    for name in changed:
        if name.startswith(MEMBER_PREFIX):
            yield _member_act(change, image, name.removeprefix(MEMBER_PREFIX))


def _member_act(change: ImageChange, image: Image, project: str) -> tuple[ActKind, str]:
    member = image["members"].get(project)
    if member is None:
        return "unshared", project
    # Commands of one entry have the same time, so the previous audience must show whether the member already existed.
    was_there = image["visibility"] == "shared" and project in change.get("before", image)["members"]
    if member["created_at"] == change["time"] and not was_there:
        return "shared", project
    return "member", f"{member['status']} {project}"


def _truncate(text: str | None) -> str | None:
    if text is None or (text.isascii() and len(text) <= TEXT_BYTES_MAX):
        return text
    return text.encode()[:TEXT_BYTES_MAX].decode(errors="ignore")


class _History:
    """One image's history in memory, which enforces the size limits while compaction adds events."""

    def __init__(self, acts: kept_acts.Acts) -> None:
        self.acts: list[StoredAct] = []
        # By user and kind: how many acts are kept, and where the last one is.
        self._kept: dict[tuple[str | None, str | None, ActKind], tuple[int, int]] = {}
        for fields in acts:
            self._append(StoredAct._make(fields))

    def _append(self, act: StoredAct) -> None:
        key = act.user, act.certificate, act.act
        count, _ = self._kept.get(key, (0, 0))
        self._kept[key] = count + 1, len(self.acts)
        self.acts.append(act)

    def add(self, act: StoredAct) -> None:
        is_new = (act.user, act.certificate, act.act) not in self._kept
        if is_new and len(self.acts) >= ACTS_WITH_USER_MAX and act.act != "deleted":
            act = StoredAct(act.revision, act.time, act.act, None)
        count, last = self._kept.get((act.user, act.certificate, act.act), (0, 0))
        limit = SHARES_OF_USER_MAX if act.act in ("shared", "unshared") else ACTS_OF_USER_MAX
        if count < (limit if len(self.acts) < ACTS_MAX else 1):
            self._append(act)
        else:
            self.acts[last] = self.acts[last]._replace(more=self.acts[last].more + 1, until=act.time)


class HistoryWriter:
    """Saves the change records that one compaction command removes into the images' histories. Call `close` at the
    end.
    """

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._histories: dict[int, _History] = {}

    def keep(self, packed_change: bytes) -> int:
        """Add the events of a change record to its image's history. Return the bytes of stored history that were
        read.
        """
        ctx = self._ctx
        change = unpack_row(packed_change)
        if change is None or change["kind"] != "image":
            return 0
        acts = acts_of(change)
        if not acts:
            return 0
        number = change["number"]
        size = 0
        if number not in self._histories:
            if ctx.get(uuid_key(change["uuid"])) != u64(number):  # its import was undone
                return 0
            kept, size = kept_acts.read(ctx.view, number)
            self._histories[number] = _History(kept)
        for act in acts:
            self._histories[number].add(act)
        if "deleted" in change:
            ctx.delete(history_key(number))
            row = [ctx.age_us, number, self._histories.pop(number).acts]
            ctx.insert(ended_history_key(change["revision"]), pack(row))
        return size

    def close(self) -> None:
        for number, history in self._histories.items():
            kept_acts.write(self._ctx, number, history.acts)


def expire(ctx: Context, keep_s: int) -> None:
    """Remove a bounded number of histories of images whose delete left the changefeed at least `keep_s` ago."""
    expired: list[bytes] = []
    size = 0
    for key, packed in ctx.view.scan(ENDED_HISTORIES, prefix_end(ENDED_HISTORIES)):
        if len(expired) == COMPACT_ROWS_MAX or size >= COMPACT_BYTES_MAX:
            break
        if ctx.age_us - unpack(packed)[0] < keep_s * 1_000_000:
            break
        expired.append(key)
        size += len(packed)
    for key in expired:
        ctx.delete(key)


def page(view: View, image: Image | DeletedImage, after: int) -> tuple[list[Act], int | None]:
    """Return a page of an image's history after revision `after`, oldest first, and the next `after` (None at the end).

    The changefeed has no index by image, so a page may be empty before the end.
    """
    ended = view.get(ended_history_key(image["revision"])) if "deleted" in image else None
    kept = unpack(ended)[2] if ended else kept_acts.read(view, image["number"])[0]
    acts = [act for act in map(StoredAct._make, kept) if act.revision > after]
    packed_uuid = pack(image["uuid"])
    size = 0
    next_after = None
    for rows, (key, packed) in enumerate(view.scan(change_key(after + 1), change_key(image["revision"] + 1))):
        if rows == _SCAN_ROWS_MAX or size >= _SCAN_BYTES_MAX or len(acts) >= _PAGE_ACTS_MAX:
            next_after = int.from_bytes(key[len(CHANGES) :], "big") - 1
            break
        size += len(packed)
        if packed.find(packed_uuid, 0, _HEAD_BYTES) >= 0:
            change = unpack(packed)
            if change["kind"] == "image" and change["number"] == image["number"]:
                acts += acts_of(change)
    return [cast(Act, act._asdict()) for act in acts], next_after
