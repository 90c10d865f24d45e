"""The choice of a rollback's next step, from its progress and Nova's action log. It sends no request."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import takewhile

from zonegw.servers.adapters.nova_records import Action
from zonegw.servers.model.rollbacks import Progress

SHELVED = "SHELVED_OFFLOADED"
_BOOTS = ("create", "start", "reboot", "rebuild", "unshelve", "evacuate", "rescue")


def _boot_id(action: Action) -> str:
    return action.request_id.removeprefix("req-")


def last_boot(actions: Sequence[Action]) -> str:
    """Return the identity of the last action that may have booted the guest. `actions` are the newest first."""
    return next((_boot_id(action) for action in actions if action.action in _BOOTS), "")


def actions_since(boot: str, actions: Sequence[Action]) -> list[Action]:
    return list(takewhile(lambda action: _boot_id(action) != boot, actions))


def boots_since(boot: str, actions: Sequence[Action]) -> list[str]:
    """Return the names of the actions that have booted the guest after `boot`."""
    return [action.action for action in actions_since(boot, actions) if action.action in _BOOTS and not action.message]


def is_expected(status: str, progress: Progress, actions: Sequence[Action], *, has_local_root: bool) -> bool:
    """Return whether a rollback may continue in this status. A shelved server can't be saved, so it must be already."""
    if status != SHELVED:
        return status in ("ACTIVE", "SHUTOFF", "ERROR")
    # An unshelve that finds no host counts as successful. If it had booted the guest, a shelve would follow it.
    later = [action.action for action in actions_since(progress.boot, actions) if not action.message]
    has_run = set(boots_since(progress.boot, actions)) - {"unshelve"} or later.count("shelve") > 1
    return bool(progress.saved) and not (has_run or has_local_root)


class Step(Enum):
    STOP = auto()
    SAVE = auto()
    CHANGE_ATTACHED = auto()
    """Change the volumes that need a stopped server."""
    SHELVE = auto()
    CHANGE_RESERVED = auto()
    """Overwrite the volumes of the shelved server."""
    UNSHELVE = auto()
    REBUILD = auto()
    FINISH = auto()


@dataclass(frozen=True)
class Situation:
    """What a rollback has observed of its idle server."""

    status: str
    has_local_root: bool
    is_saved: bool
    """Whether a backup has all that the guest has written."""
    is_root_done: bool
    needs_stopped: bool
    """Whether a change of a volume remains that needs a stopped server."""
    needs_shelved: bool


def next_step(situation: Situation) -> Step:
    """Return what to do next. Nothing is overwritten before it is saved, and the step that boots the guest is last."""
    if situation.status == SHELVED:
        return Step.CHANGE_RESERVED if situation.needs_shelved or situation.needs_stopped else Step.UNSHELVE
    if situation.status == "ERROR":  # as after a failed rebuild
        return Step.STOP
    if situation.is_root_done and not (situation.needs_stopped or situation.needs_shelved):
        return Step.FINISH
    if situation.status == "ACTIVE":
        return Step.STOP
    if not situation.is_saved:
        return Step.SAVE
    if situation.needs_stopped:
        return Step.CHANGE_ATTACHED
    return Step.REBUILD if situation.has_local_root else Step.SHELVE
