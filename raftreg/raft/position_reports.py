"""Distributes the voters' durable log positions from the leader, so that every voter can detect a rolled-back disk."""

from __future__ import annotations

import logging

from raftreg.raft.mailbox import Mailbox
from raftreg.raft.messages import KnownPositions, is_position
from raftreg.raft.positions import Positions
from raftreg.raft.status import Status
from raftreg.storage.records import Position

logger = logging.getLogger(__name__)


class PositionReports:
    def __init__(self, status: Status, mailbox: Mailbox, positions: Positions) -> None:
        self._status = status
        self._mailbox = mailbox
        self._positions = positions
        mailbox.register("positions", self._on_report)

    def broadcast(self) -> None:
        """Send the log positions of all voters to the connected voters. Call it regularly on the leader, since a report
        may be lost.
        """
        status = self._status
        own = Position(status.term, status.journal.last_index, status.store.identity.store_id)
        for peer in status.connected:
            positions = {**self._positions.shared(), status.name: own}
            self._mailbox.send_after_commit(peer, KnownPositions(type="positions", positions=positions))

    def _on_report(self, peer: str, message: KnownPositions) -> None:
        status = self._status
        if peer != status.leader:
            return  # only the leader knows them; wrong positions would keep voters in recovery forever
        if all(is_position(position) for position in message["positions"].values()):
            others = status.voters - {status.name}
            self._positions.merge(
                {name: Position(*fields) for name, fields in message["positions"].items() if name in others}
            )
        else:
            logger.warning("ignoring a malformed report of the voters' log positions from %s", peer)
