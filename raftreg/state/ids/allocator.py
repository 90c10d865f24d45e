"""The ID allocator: one counter issues single image numbers and ID blocks, so that no number is issued twice.

The numbers that a new epoch skipped are stored as a block without gateway: the epoch before may have issued them. They
are never issued again, but a gateway that sends an image of that epoch again may use its number.
"""

from __future__ import annotations

from functools import lru_cache

from raftreg.state.context import Context, Refused, gateway_of
from raftreg.state.encoding.tables import BLOCKS, block_key, image_key, pack, tombstone_key, unpack
from raftreg.state.history import archived
from raftreg.state.limits import BLOCKS_PER_SESSION_MAX, FLOOR_RAISE_MAX
from raftreg.state.schema import (
    AllocateIds,
    Block,
    BlockGranted,
    BlocksSealed,
    Command,
    GrantBlock,
    IdsAllocated,
    SealBlocks,
    Session,
)
from raftreg.state.zones.registration import gateway_row


def allocate_ids(ctx: Context, command: AllocateIds) -> IdsAllocated:
    """Issue a range of unique numbers to the caller, for use outside of the registry. This adds nothing to the
    changefeed.
    """
    count = command["count"]
    first = ctx.issue_ids(count)
    return {"first": first, "last": first + count - 1, "revision": ctx.head.revision}


def grant_block(ctx: Context, command: GrantBlock) -> BlockGranted:
    """Grant a gateway's session an ID block: a range of image numbers that is reserved for it until the block is sealed
    (closed).
    """
    session = live_session(ctx, command["session"], command["gateway"])
    if command["token"] != session["token"]:
        raise Refused(
            "session_fenced",
            f"token {command['token']} is not the session's ({session['token']}); open the session again",
            token=session["token"],
        )
    first = ctx.issue_ids(command["size"])
    if len(session["blocks"]) >= BLOCKS_PER_SESSION_MAX:
        _seal(ctx, session["blocks"].pop(0))
    last = first + command["size"] - 1
    block: Block = {
        "first": first,
        "last": last,
        "gateway": session["gateway"],
        "zone": session["zone"],
        "session": session["session"],
        "token": session["token"],
        "sealed": False,
    }
    session["blocks"].append(first)
    ctx.touch(session)
    ctx.head.blocks += 1
    packed = pack(block)
    ctx.insert(block_key(first), packed)
    revision = ctx.next_revision()
    ctx.record("block", command, {}, "block", packed)
    return {"first": first, "last": last, "token": session["token"], "revision": revision}


def seal_blocks(ctx: Context, command: SealBlocks) -> BlocksSealed:
    """Seal the ID blocks of a session, so that no new image can use their numbers.

    The default session is the gateway's current one.
    """
    gateway = gateway_row(ctx, command["gateway"])
    name = command.get("session") or (gateway["session"] if gateway is not None else None)
    session = ctx.session(name) if name is not None else None
    if session is None or session["gateway"] != command["gateway"]:
        raise Refused("session_unknown", f"gateway {command['gateway']} has no such session")
    sealed = seal_all(ctx, session)
    revision = ctx.next_revision()
    ctx.record("block", command, {"gateway": session["gateway"], "session": session["session"], "sealed": sealed})
    return {"sealed": sealed, "revision": revision}


def seal_all(ctx: Context, session: Session) -> int:
    """Seal all live ID blocks of a session against further use, and return how many there were."""
    blocks = session["blocks"]
    session["blocks"] = []
    for first in blocks:
        _seal(ctx, first)
    ctx.touch(session)
    return len(blocks)


def transfer_blocks(ctx: Context, older: Session, session: str, token: int) -> list[int]:
    """Transfer the usable (unsealed) ID blocks of a gateway session to its successor, and return their first
    numbers.
    """
    blocks = older["blocks"]
    older["blocks"] = []
    for first in blocks:
        old = ctx.get(block_key(first))
        assert old is not None, f"block {first} of a session is missing"
        ctx.replace(block_key(first), old, pack({**unpack(old), "session": session, "token": token}))
    ctx.touch(older)
    return blocks


def _seal(ctx: Context, first: int) -> None:
    key = block_key(first)
    old = ctx.get(key)
    assert old is not None, f"block {first} of a session is missing"
    ctx.replace(key, old, pack({**unpack(old), "sealed": True}))


def skip_to(ctx: Context, next_id: int) -> bytes | None:
    """Advance the allocator to `next_id`, and store the skipped image numbers as a block without gateway.

    Return that block's encoded row, or None if no number was skipped.
    """
    first = ctx.head.next_id
    if next_id <= first:
        return None
    block: Block = {
        "first": first,
        "last": next_id - 1,
        "gateway": None,
        "zone": None,
        "session": None,
        "token": 0,
        "sealed": False,
    }
    packed = pack(block)
    ctx.insert(block_key(first), packed)
    ctx.head.blocks += 1
    ctx.head.next_id = next_id
    return packed


def check_floor(ctx: Context, highest: int) -> None:
    """Refuse a gateway's `highest` known image number if continuing above it would skip too many numbers.

    The skipped numbers must not reach into the range of the next epoch either.
    """
    beyond = highest + 1 - ctx.head.next_id
    if beyond > min(FLOOR_RAISE_MAX, ctx.ids_left()):
        raise Refused(
            "id_floor_too_high",
            f"the gateway knows image number {highest}, {beyond} above what is issued next; at most {FLOOR_RAISE_MAX} "
            f"are skipped for a report: restore once more with --id-floor {highest + 1}, or give the gateway a new "
            "store if its own is damaged",
            number=highest,
            next_id=ctx.head.next_id,
        )


def raise_floor(ctx: Context, command: Command, highest: int) -> None:
    """Make the allocator continue above `highest`, an image number that an older epoch has issued."""
    packed = skip_to(ctx, highest + 1)
    if packed is not None:
        ctx.next_revision()
        ctx.record("block", command, {}, "block", packed)


def live_session(ctx: Context, session: str, gateway: str) -> Session:
    """Return a gateway's session. Raises Refused if it is unknown, is fenced, or belongs to another gateway."""
    row = ctx.session(session)
    if row is None and (owner := gateway_row(ctx, gateway)) is not None and session in owner.get("ended", ()):
        raise Refused(
            "session_fenced",
            f"session {session} ended when gateway {gateway} was removed; open a new one under a new UUID",
            token=owner["token"],
        )
    if row is None or row["gateway"] != gateway:
        raise Refused("session_unknown", f"gateway {gateway} has no session {session}; open it first")
    if row["fenced"]:
        raise Refused(
            "session_fenced",
            f"session {session} was fenced ({row['fenced']}); open a new one under a new UUID",
            token=row["token"],
        )
    return row


def check_claim(ctx: Context, command: Command, number: int, session: Session | None) -> None:
    """Raise Refused unless the caller may use `number` for a new image.

    The number must be unused, and in an unsealed ID block of the caller. A gateway session may also use a number that
    was skipped after a restore.
    """
    block = _block_containing(ctx, number)
    if block is None or block["sealed"] or not _holds(block, command, session):
        raise Refused(
            "block_not_held",
            f"image number {number} is not in a live block of the caller; leave it out and the registry issues one",
            number=number,
        )
    if _is_used(ctx, number):
        raise Refused("number_taken", f"image number {number} was used already", number=number)


def was_lost(ctx: Context, number: int, zone: str | None) -> bool:
    """Return whether an image number is unused here, but an earlier epoch may have given it to an image of `zone`."""
    block = _block_containing(ctx, number)
    is_earlier = block is not None and block["zone"] in (None, zone) and number < ctx.epoch()["next_id"]
    return is_earlier and not _is_used(ctx, number)


def _is_used(ctx: Context, number: int) -> bool:
    return bool(ctx.get(image_key(number)) or ctx.get(tombstone_key(number)) or archived.serial_of(ctx.view, number))


def _holds(block: Block, command: Command, session: Session | None) -> bool:
    if session is not None:
        return block["session"] in (session["session"], None)
    return block["gateway"] is not None and block["gateway"] == gateway_of(command)


def _block_containing(ctx: Context, number: int) -> Block | None:
    """Return the ID block that contains `number`, or None. The block is cached, so don't modify it."""
    if ctx.last_block is not None and (value := ctx.get(ctx.last_block)) is not None:
        block = _shared_block(value)
        if block["first"] <= number <= block["last"]:
            return block
    for key, value in ctx.view.scan(BLOCKS, block_key(number + 1), reverse=True):
        ctx.last_block = key
        block = _shared_block(value)
        return block if block["last"] >= number else None
    return None


@lru_cache(maxsize=1)
def _shared_block(row: bytes) -> Block:
    block: Block = unpack(row)
    return block
