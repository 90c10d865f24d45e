"""What a client remembers of its registry, in order to refuse peers that would repeat or reorder IDs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from raftreg import errors
from raftreg.protocol import wire


@dataclass(slots=True)
class KnownCluster:
    """The cluster that responded first, its latest epoch, and the highest ID that it has allocated to this client."""

    cluster_id: str | None = None
    epoch: int = 0
    highest_id: int = 0
    went_back_in_epoch: int | None = None

    @property
    def headers(self) -> dict[str, str]:
        """The headers with which another cluster, or an earlier epoch, refuses a request before it is applied."""
        return {wire.HEADER_EXPECT: f"{self.cluster_id} {self.epoch}"} if self.cluster_id else {}

    def check_response(self, headers: Mapping[str, str]) -> None:
        """Learn from the headers of a response, or raise WrongCluster: peers up to 0.3.0 refuse nothing themselves."""
        cluster_id = headers.get(wire.HEADER_CLUSTER)
        epoch = headers.get(wire.HEADER_EPOCH, "")
        if cluster_id and epoch.isdecimal() and (cluster_id, int(epoch)) != (self.cluster_id, self.epoch):
            wire.check_expected(self.headers.get(wire.HEADER_EXPECT), cluster_id, int(epoch))
            self.cluster_id, self.epoch = cluster_id, int(epoch)

    def check_ids(self, first: int, highest_before: int) -> None:
        """Raise IdsWentBack if new IDs are not above the `highest_id` from before their request.

        The rest of that epoch is refused too: its IDs may pass those of this client, and still repeat those of others.
        """
        if first <= highest_before:
            self.went_back_in_epoch = self.epoch
        if self.went_back_in_epoch == self.epoch:
            raise errors.IdsWentBack(
                f"the registry's IDs went back in epoch {self.epoch}: this client had received {self.highest_id}. Its "
                "disks were rolled back, or a restore began too low. Stop all peers and run `raftreg recover "
                "--from-survivor DIR`; if the lower IDs are intended, restart this program"
            )
