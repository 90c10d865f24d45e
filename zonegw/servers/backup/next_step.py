"""Chooses the next step in the backup of one server, from named states. It sends no request."""

from dataclasses import dataclass
from enum import Enum, auto

from zonegw.servers.adapters.nova_records import Server

BACKUP_TASKS = ("image_backup", "image_pending_upload", "image_uploading")
BACKUP_STATUSES = ("ACTIVE", "SHUTOFF", "PAUSED", "SUSPENDED")
"""The statuses in which Nova can back up a server."""
_BUSY_MAX_S = 300
"""The wait for a reboot or a tenant's own snapshot. A task that hangs must not hold up its host for hours."""


class ServerState(Enum):
    IDLE = auto()
    BACKING_UP = auto()
    """Nova saves its root disk, for this run or for another client."""
    DELETING = auto()
    BUSY = auto()
    """Another task or its status prevents a backup."""


class HostState(Enum):
    UP = auto()
    DOWN = auto()
    STUCK = auto()
    """Another backup on the host has timed out during this run."""


class PointState(Enum):
    """The state of the recovery point that this run needs."""

    NOT_READ = auto()
    IN_PROGRESS = auto()
    """Another run, or Cinder after a killed run, works on the server's volumes."""
    MAY_FINISH = auto()
    """An unfinished image is so new that Nova may still begin its task."""
    CURRENT = auto()
    MISSING = auto()


class Step(Enum):
    WAIT = auto()
    READ_BACKUPS = auto()
    BEGIN = auto()
    PREDICT = auto()
    ROTATE = auto()
    SKIP = auto()
    # After each failure, the data volumes are still saved.
    FAIL_ROOT_DISK = auto()
    FAIL_HOST_DOWN = auto()
    FAIL_HOST_STUCK = auto()
    FAIL_UNFINISHED = auto()
    FAIL_BUSY = auto()


@dataclass(frozen=True)
class Situation:
    """What a run has observed of one server, and what it has done so far."""

    server: ServerState
    host: HostState
    point: PointState = PointState.NOT_READ
    is_supported: bool = True
    """Whether a server of this kind and status can be backed up at all."""
    has_local_root: bool = True
    has_root_failed: bool = False
    has_begun: bool = False
    """Whether this run has begun a recovery point."""
    waited_s: float = 0
    is_dry: bool = False


def state_of(server: Server) -> ServerState:
    if server.task in BACKUP_TASKS:
        return ServerState.BACKING_UP
    if server.task == "deleting":
        return ServerState.DELETING
    if server.task or server.status not in BACKUP_STATUSES:
        return ServerState.BUSY
    return ServerState.IDLE


def next_step(situation: Situation) -> Step:
    """Return what to do next in the backup of a server."""
    may_wait = _may_wait_for_nova(situation)
    if may_wait and situation.server is ServerState.BACKING_UP:
        return Step.WAIT
    match situation.point:
        case PointState.NOT_READ:
            return Step.READ_BACKUPS
        case PointState.IN_PROGRESS:
            return Step.WAIT
        case PointState.CURRENT:
            return Step.ROTATE
    may_settle = situation.server is ServerState.DELETING or situation.point is PointState.MAY_FINISH
    if may_wait and may_settle and situation.waited_s < _BUSY_MAX_S:
        return Step.WAIT
    return _step_without_point(situation)


def _may_wait_for_nova(situation: Situation) -> bool:
    """Return whether waiting for a task of Nova can help. On a stuck host, a wait may continue, but none begins."""
    if situation.is_dry or situation.host is HostState.DOWN:
        return False
    return situation.host is HostState.UP or situation.has_begun or situation.waited_s > 0


def _step_without_point(situation: Situation) -> Step:
    host = situation.host if situation.has_local_root else HostState.UP  # Cinder needs no compute host
    if not (situation.is_supported or situation.has_begun):
        return Step.SKIP
    if situation.has_root_failed:
        return Step.FAIL_ROOT_DISK
    if host is HostState.DOWN:
        return Step.FAIL_HOST_DOWN
    if situation.has_begun:
        return Step.FAIL_UNFINISHED
    if host is HostState.STUCK:
        return Step.FAIL_HOST_STUCK
    if situation.is_dry:
        return Step.PREDICT
    if situation.server is ServerState.IDLE:
        return Step.BEGIN
    return Step.WAIT if situation.waited_s < _BUSY_MAX_S else Step.FAIL_BUSY
