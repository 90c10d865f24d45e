"""Remembers a client's cluster, epoch and highest ID, in order to refuse peers that would repeat or reorder IDs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from raftreg import errors
from raftreg.protocol import wire


@dataclass(slots=True)
class KnownCluster:
    """The cluster that a client belongs to, its latest known epoch, and the highest ID allocated to this client."""

    cluster_id: str | None = None
    epoch: int = 0
    highest_id: int = 0
    went_back_in_epoch: int | None = None

    @property
    def headers(self) -> dict[str, str]:
        """The request headers that make a peer of another cluster, or of an earlier epoch, refuse the request."""
        return {wire.HEADER_EXPECT: f"{self.cluster_id} {self.epoch}"} if self.cluster_id else {}

    def check_response(self, headers: Mapping[str, str]) -> None:
        """Record the cluster and epoch in a response's headers. Raises WrongCluster for another cluster or older epoch.

        Peers check the request's header, but concurrent requests may have been sent before the cluster was known.
        """
        cluster_id = headers.get(wire.HEADER_CLUSTER)
        epoch = headers.get(wire.HEADER_EPOCH, "")
        if cluster_id and epoch.isdecimal() and (cluster_id, int(epoch)) != (self.cluster_id, self.epoch):
            wire.check_expected(self.headers.get(wire.HEADER_EXPECT), cluster_id, int(epoch))
            self.cluster_id = cluster_id
            self.epoch = int(epoch)

    def check_ids(self, first: int, highest_before: int) -> None:
        """Check that newly allocated IDs are above `highest_before`, the highest ID known before the request.

        Otherwise raises IdsWentBack, and does so for all further IDs of that epoch: they may exceed this client's IDs,
        and still repeat those of other clients.
        """
        if first <= highest_before:
            self.went_back_in_epoch = self.epoch
        if self.went_back_in_epoch == self.epoch:
            raise errors.IdsWentBack(
                f"the registry's IDs went back in epoch {self.epoch}: this client had received {self.highest_id}. The "
                "peers' disks were rolled back, or a restore began too low. Stop all peers and run `raftreg recover "
                "--from-survivor DIR`; if the lower IDs are intended, restart this program"
            )
