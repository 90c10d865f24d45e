"""Applies log entries from below feature level 8 to the converted state, with the outcomes of their own level.

Today's rules would refuse some writes that were acknowledged then: for example, level 1 let an update remove an
image's last copy. They would also accept some that were refused, and so give later images other numbers. The handlers
here differ from today's in those decisions. What the registry derives, such as the rows of servers, follows today's
rules.

The *first release*, 32406e3, applied level 1 with fewer checks than later ones. Its entries name no certificate.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from raftreg.migrations.outdated import LEVEL, read_any_head
from raftreg.migrations.rows import PLAIN_INDEXES
from raftreg.state import machine
from raftreg.state.commands import validate
from raftreg.state.context import Context, Handler, Refused
from raftreg.state.encoding import tables
from raftreg.state.encoding.tables import NUMBER_MAX, View
from raftreg.state.ids import epochs
from raftreg.state.ids.allocator import live_session
from raftreg.state.images import image_commands, locations, pipelining
from raftreg.state.images.image_writes import save_new
from raftreg.state.limits import SESSION_WINDOW
from raftreg.state.schema import (
    BeginEpoch,
    CreateImage,
    DeleteImage,
    EpochBegun,
    Image,
    ImageRemoved,
    ImageWritten,
    LevelRaised,
    Location,
    NewLocation,
    Ok,
    OpenSession,
    RaiseLevel,
    Result,
    Session,
    SessionOpened,
    SessionOperation,
    UpdateImage,
)
from raftreg.state.servers import changes as servers
from raftreg.state.validators.image_rules import ATTRIBUTES, IMAGE_RULES, NAME_CHARS_MAX, ImageRules
from raftreg.state.validators.values import Invalid, or_null, text
from raftreg.state.zones import registration, retirement, sessions

_LAST_COPY_LEVEL = 2
_LENIENT_SESSIONS_LEVEL = 2
_WIDE_IMAGES_LEVEL = 4
_PROTECTED_COPIES_LEVEL = 5
# The levels of the later fields that a session's write, or a location in it, can have. The leader has kept commands
# with later fields out of the log, but it doesn't look into a session's write.
_FIELD_LEVELS = {"listed_in": 4, "late_hashes": 4, "undeleted": 5, "rotated": 5, "prefetched": 6, "follows": 7}
_NARROW_RULES = replace(
    IMAGE_RULES,
    items_max=128,
    metadata_bytes_max=64 * 1024,
    attributes={**ATTRIBUTES, "name": or_null(text(NAME_CHARS_MAX))},
    label=text(NAME_CHARS_MAX, empty=False),
    value=text(64 * 1024),
)
# With more images, raising a level may have taken several commands.
_IMAGES_OF_ONE_STEP = 250
# Peers propose these themselves, without a certificate.
_OPS_OF_PEERS = ("set_zone_lease", "compact_changes", "raise_level", "begin_epoch")
# The head row records which release's rules apply by the length of its digest. Releases up to 922449c record none.
_FIRST_RELEASE_BY_DIGEST_BYTES = {17: True, 18: False}
_PLAIN_DATA_KEYS = PLAIN_INDEXES + bytes((19,))  # an index that the first release lacks
_DATA_KEYS = b"p"


@dataclass
class Replay:
    """The rules by which the next entry of an old log is applied. Its commands may change them.

    `raises_left` counts the log's remaining commands that raise the feature level, by level.
    """

    level: int
    is_first_release: bool
    raises_left: Counter[int] = field(default_factory=Counter)

    @classmethod
    def of(cls, view: View, payloads: Iterable[bytes | None]) -> Replay:
        """Return the rules for the entries that follow a state. Call it before the state is converted."""
        head = read_any_head(view)
        row = view.get(tables.HEAD)
        digest_bytes = 0 if row is None else len(tables.unpack(row[4:])[2])
        lacks_index = not view.first_key(_PLAIN_DATA_KEYS).startswith(_PLAIN_DATA_KEYS)
        replay = cls(head.level, head.level == 1 and _FIRST_RELEASE_BY_DIGEST_BYTES.get(digest_bytes, lacks_index))
        for payload in payloads:
            raises = [command for command in _commands_of(payload) if command.get("op") == "raise_level"]
            replay.raises_left.update(command["level"] for command in raises)
        return replay

    def apply(self, view: View, index: int, payload: bytes | None) -> list[Result]:
        """Apply the log's next entry to the converted state, and return the results of its commands."""
        if self.level == 1:
            self._follow_proposer(view, _commands_of(payload))
        return machine.apply(view, index, payload, new_context=partial(_OldContext, replay=self))

    def _follow_proposer(self, view: View, commands: Sequence[Any]) -> None:
        """Take the rules of the release that has proposed the commands, as 0.6.0 does.

        A state with data that a later release has indexed never returns to the first release's rules.
        """
        actors = [(command.get("op"), command["actor"]) for command in commands if type(command.get("actor")) is dict]
        if any("certificate" in actor for _, actor in actors):
            self.is_first_release = False
        elif any(op not in _OPS_OF_PEERS for op, _ in actors):
            self.is_first_release |= not view.first_key(_DATA_KEYS).startswith(_DATA_KEYS)


def _commands_of(payload: bytes | None) -> list[Any]:
    return [] if payload is None else [one for one in machine.decode_entry(payload)[1] if type(one) is dict]


class _OldContext(Context):
    """A context that applies commands by the rules of `replay`."""

    __slots__ = ("replay",)

    def __init__(self, view: View, replay: Replay) -> None:
        super().__init__(view)
        self.replay = replay

    def handler_for(self, op: str, usual: Handler) -> Handler:
        return _HANDLERS.get(op, usual) if self.replay.level < LEVEL else usual

    def advance_time(self, now_us: int) -> None:
        """Set the state's clock. That of the first release only moves forward, and records no jump."""
        if self.replay.is_first_release:
            self.head.time_us = max(self.head.time_us, now_us)
        else:
            super().advance_time(now_us)

    def ids_left(self) -> int:
        """Return how many image numbers are left. The epochs of the first release have no ranges."""
        return NUMBER_MAX + 1 - self.head.next_id if self.replay.is_first_release else super().ids_left()

    def put(self, key: bytes, value: bytes) -> None:
        """Write a row, unless it would exempt an image from its quota, which no old level does."""
        if self.replay.level >= LEVEL or not key.startswith(tables.QUOTA_EXEMPTIONS):
            super().put(key, value)


# -- images -------------------------------------------------------------------------------------------------------


def _image_rules(ctx: _OldContext) -> ImageRules:
    return _NARROW_RULES if ctx.replay.level < _WIDE_IMAGES_LEVEL else IMAGE_RULES


def _check_fields(ctx: _OldContext, command: Any) -> None:
    """Refuse a write with fields or sizes of a later level, or of a later release."""
    given = [*command.get("locations", ()), *command.get("add_locations", ())]
    names = {*command, *command.get("set", ()), *(name for location in given for name in location)}
    unknown = {name for name in names if _FIELD_LEVELS.get(name, 1) > ctx.replay.level}
    if ctx.replay.is_first_release:
        unknown |= names & {"placed_by"}
    if unknown:
        raise Refused("invalid", f"the field {min(unknown)} is unknown at feature level {ctx.replay.level}")
    if ctx.replay.level >= _WIDE_IMAGES_LEVEL:
        return
    try:
        for name, check in _NARROW_RULES.fields().get(command["op"], {}).items():
            if name in command:
                check(command[name], name)
        _NARROW_RULES.check_metadata_size(command.get("properties", {}), command.get("tags", []))
    except Invalid as invalid:
        raise Refused("invalid", str(invalid)) from None


def _unchecked_locations(image: Image, added: Iterable[NewLocation], removed: Sequence[str] = ()) -> list[Location]:
    """Return an image's locations after a change by the first release, which checks none of them."""
    kept = {location["key"]: location for location in image["locations"] if location["key"] not in removed}
    new = {given["key"]: locations.stored_location(given, None, None) for given in added}
    return list((kept | new).values())


def _create_image(ctx: _OldContext, command: CreateImage, session: Session | None = None) -> ImageWritten:
    """Create an image. The first release lets a gateway name any home zone, and any location."""
    _check_fields(ctx, command)
    if not ctx.replay.is_first_release:
        return image_commands.create_image(ctx, command, session)
    image = image_commands.new_image(ctx, command)
    image["locations"] = _unchecked_locations(image, command.get("locations", ()))
    save_new(ctx, command, image, command.get("number"), session)
    return image_commands.written(image)


def _update_image(ctx: _OldContext, command: UpdateImage, session: Session | None = None) -> ImageWritten:
    """Change an image, with only the checks of the old level. None lets a hold pass an unreachable home zone."""
    replay = ctx.replay
    _check_fields(ctx, command)
    if command.get("late_hashes"):
        return image_commands.update_image(ctx, command, session)
    own_changes = pipelining.require_applied(ctx, command, session)
    packed, before = image_commands.find_changeable(ctx, command, session)
    image_commands.check_home_zone(ctx, command, before)
    if replay.is_first_release:
        image, changed = _with_unchecked_changes(ctx, command, before)
    else:
        image, changed = image_commands.with_changes(ctx, command, before, own_changes)
    image_commands.check_status(before, image)
    if not replay.is_first_release:
        image_commands.check_data_unchanged(before, image)
    image_commands.check_content(image, _image_rules(ctx))
    if replay.level >= _LAST_COPY_LEVEL and command.get("remove_locations"):
        locations.check_last_copy(before, image)
    if replay.level >= _PROTECTED_COPIES_LEVEL and "locations" in changed:
        servers.check_copies(ctx, before, image, command.get("actor") or {})
    return image_commands.save_update(ctx, command, packed, before, image, changed)


def _with_unchecked_changes(ctx: Context, command: UpdateImage, before: Image) -> tuple[Image, list[str]]:
    """Return an image after an update by the first release, and the names of what has changed."""
    without_locations: UpdateImage = {**command, "add_locations": [], "remove_locations": []}
    image, changed = image_commands.with_changes(ctx, without_locations, before, ())
    added = command.get("add_locations", ())
    image["locations"] = _unchecked_locations(before, added, command.get("remove_locations", ()))
    if image["locations"] != before["locations"]:
        changed.append("locations")
    return image, changed


def _delete_image(ctx: _OldContext, command: DeleteImage, session: Session | None = None) -> ImageRemoved:
    """Delete an image, even a held one."""
    _check_fields(ctx, command)
    pipelining.require_applied(ctx, command, session)
    _, image = image_commands.find_changeable(ctx, command, session)
    image_commands.check_home_zone(ctx, command, image)
    return image_commands.delete_unprotected(ctx, command, image, session)


# -- sessions -----------------------------------------------------------------------------------------------------


def _open_session(ctx: _OldContext, command: OpenSession) -> SessionOpened:
    """Open a session. Level 1 also fences one whose gateway lacks applied operations, or lags too far to tell."""
    opened = sessions.open_session(ctx, command)
    last = opened["last_sequence"]
    acked = command["acked_sequence"]
    is_too_old = 0 < acked < last - SESSION_WINDOW
    is_doubtful = last > command["highest_sequence"] or is_too_old
    if ctx.replay.level >= _LENIENT_SESSIONS_LEVEL or opened["diverged"] or not is_doubtful:
        return opened
    sessions.fence(ctx, command, live_session(ctx, command["session"], command["gateway"]), "diverged")
    return {**opened, "diverged": True, "revision": ctx.head.revision}


def _session_operation(ctx: _OldContext, command: SessionOperation) -> Ok:
    """Apply a session's operation. Level 1 also fences the session if a repeated operation is too old to compare."""
    session = live_session(ctx, command["session"], command["gateway"])
    try:
        return sessions.session_operation(ctx, command, validate)
    except Refused as refused:
        if ctx.replay.level < _LENIENT_SESSIONS_LEVEL and refused.code == "session_diverged" and not session["fenced"]:
            sessions.fence(ctx, command, session, "diverged")
        raise


# -- the registry -------------------------------------------------------------------------------------------------


def _begin_epoch(ctx: _OldContext, command: BeginEpoch) -> EpochBegun:
    """Begin an epoch. The first release gives it no range of its own, and continues at any `id_floor`."""
    if ctx.replay.is_first_release and "id_offset" not in command:
        return epochs.begin_epoch_at(ctx, command, command.get("id_floor") or 0, NUMBER_MAX + 1)
    return epochs.begin_epoch(ctx, command)


def _raise_level(ctx: _OldContext, command: RaiseLevel) -> LevelRaised:
    """Put the rules of the next level in force. The rows have their final format already.

    A large state may have needed several commands for one level, of which the last put it in force.
    """
    replay = ctx.replay
    wanted = command["level"]
    replay.raises_left[wanted] -= 1
    if wanted > replay.level + 1:
        raise Refused("level_skipped", f"level {replay.level} is in force; the next one is {replay.level + 1}")
    has_more_steps = ctx.head.images > _IMAGES_OF_ONE_STEP and replay.raises_left[wanted] > 0
    if wanted > replay.level and not has_more_steps:
        replay.level = wanted
        replay.is_first_release = False
        ctx.next_revision()
        ctx.record("level", command, {"level": wanted})
    return {"level": replay.level, "more": replay.level < wanted, "revision": ctx.head.revision}


_HANDLERS: dict[str, Handler] = {
    "create_image": _create_image,
    "update_image": _update_image,
    "delete_image": _delete_image,
    "open_session": _open_session,
    "session_operation": _session_operation,
    "register_gateway": registration.register_gateway,  # it removes no dead gateways
    "retire_zone": retirement.advance_retirement,  # it deletes no sessions
    "begin_epoch": _begin_epoch,
    "raise_level": _raise_level,
}
