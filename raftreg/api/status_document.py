"""The record of a peer's whole status, from which its metrics and the schema `Status` are made."""

import math
from typing import Annotated, Any, NotRequired

from raftreg.backup.schedule import BackupStatus
from raftreg.model.api_schema import Schema
from raftreg.peer.archive_keeper import ArchiveStatus
from raftreg.peer.id_forecast import IdsStatus
from raftreg.peer.key_expiry import KeysStatus
from raftreg.peer.status import PeerStatus
from raftreg.service.figures import Figure
from raftreg.service.workers import WorkersStatus


class ProcessStatus(PeerStatus, WorkersStatus):
    """The part of a peer's status that each scrape reads."""

    archive: NotRequired[ArchiveStatus]
    idempotency_keys: NotRequired[
        Annotated[
            KeysStatus,
            Figure(
                "The stored idempotency keys. Each is kept for 25 hours. Peers up to release 0.5.0 lack this field."
            ),
        ]
    ]
    ids: Annotated[
        IdsStatus, Figure("How long the image numbers last, at the rate that this process has seen in the last day.")
    ]
    backup_age_s: NotRequired[
        Annotated[
            float | None,
            Figure(
                "The age in seconds of this peer's newest backup, scheduled or made by `raftreg backup create`. "
                "Without one it is null, and +Inf in the metric.",
                metric="backup_age_seconds",
                unknown=math.inf,
            ),
        ]
    ]
    backup: Annotated[BackupStatus | None, Figure("Scheduled backups of this peer; null without a schedule.")]


class StatusDocument(ProcessStatus):
    """What one peer knows about itself and the cluster."""

    cluster_id: Annotated[
        str, Figure("The ID that all peers of this cluster share, and that distinguishes it from other clusters.")
    ]
    epoch: Annotated[
        int,
        Schema(minimum=1),
        Figure("The cluster's epoch, a number that increases with each restore or recovery of the registry."),
    ]
    revision: Annotated[int, Schema("PeerRevision")]
    feed_consumers: Annotated[int, Figure("The number of changefeed streams that this peer is serving.")]
    requests_running: Annotated[int, Figure("The number of API requests that this peer is handling now.")]
    level: Annotated[dict[str, Any], Schema("Levels")]
