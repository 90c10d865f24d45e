"""[group] of zonegw.toml: settings for a zone with several gateways. All of them can use the same table, apart from
`name`.

[group]
directory = "group"
raft_listen = "0.0.0.0:9390"
api_listen = "0.0.0.0:9391"
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from msgspec import Meta

from raftreg.config import MIB, Timing
from raftreg.config import Address as PeerAddress
from raftreg.service.settings import (
    Amount,
    AmountOrZero,
    Count,
    File,
    OptionalFile,
    parsed_text,
    require,
    split_address,
)

Address = Annotated[
    tuple[str, int], parsed_text(split_address), Meta(description='"HOST:PORT", for example "127.0.0.1:9292"')
]
Name = Annotated[
    str,
    Meta(
        pattern=r"\A[A-Za-z0-9][A-Za-z0-9._-]{0,62}\Z",
        description="1 to 63 letters, digits, '-', '_' or '.', the first a letter or digit",
    ),
]


@dataclass(frozen=True)
class GroupTiming(Timing):
    """The Raft timeouts and intervals of a gateway group: the registry's settings, with a different default for
    `tick_s`.
    """

    tick_s: Amount = 0.025
    """Longest time between two iterations of the Raft loop. Requests don't wait for it; a longer time reduces the CPU
    time of idle gateways.
    """


@dataclass(frozen=True, slots=True)
class GroupRules:
    """Settings for running this gateway in a highly available group with the other gateways of its zone."""

    directory: File
    """Directory with the name and certificates of this peer, which `zonegw group init` or `zonegw join` write. With a
    copy of it, the gateway can `zonegw rejoin` after `data_dir` is lost."""
    raft_listen: Address
    """Address at which this peer accepts Raft connections from the group's other peers."""
    api_listen: Address | None = None
    """Address at which this gateway accepts forwarded writes from the group's other gateways, and exchanges image data
    with them. A witness has none.
    """
    name: Name = ""
    """Name of this gateway in `raft_peers`. Together with `authority`, `raft_peers` and `api_peers`, it enables static
    membership: with an empty `data_dir`, the gateway bootstraps the group with the others, or catches up from them, and
    writes `directory` itself."""
    authority: OptionalFile = None
    """Directory with `ca.pem` and `ca.key` of the group, from `zonegw group authority`."""
    raft_peers: dict[str, PeerAddress] = field(default_factory=dict)
    """Address at which the others reach each gateway's `raft_listen`, by name, including this gateway. Used for static
    membership.
    """
    api_peers: dict[str, PeerAddress] = field(default_factory=dict)
    """Address at which the others reach each gateway's `api_listen`, by name, including this gateway. Used for static
    membership.
    """
    copies: Count = 2
    """Number of gateways that keep a copy of each image in a filesystem store that is not `shared`. In a smaller group,
    every gateway does.
    """
    copies_min: Count | None = None
    """Fewest copies with which an upload is accepted; default: `copies`. With 1, two gateways and a witness take
    uploads while one gateway is down, and a single disk has those data until that gateway recovers."""
    repair_bytes_per_s: Count = 50 * MIB
    """Bandwidth for recreating missing copies."""
    repair_after_s: Amount = 600
    """How long a gateway may be unreachable before its copies are recreated on other gateways. It should exceed the
    time for a reboot.
    """
    unready_s: AmountOrZero = 3
    """How long a stopping gateway keeps serving after its health check has begun to fail, so that the load balancer can
    notice.
    """
    drain_max_s: Amount = 30
    """How long a stopping gateway waits for its uploads, downloads and imports."""
    leader_wait_s: Amount = 3
    """How long a request waits for a leader. An election takes about half a second."""
    answer_max_s: Amount = 300
    """How long to wait for a connected gateway's response to a forwarded request, counted from the request's last
    byte.
    """
    timing: GroupTiming = field(default_factory=GroupTiming)
    """Raft timeouts and intervals."""
    bootstrap: bool = False
    """Has no effect, whatever its value. Empty gateways bootstrap a group only after
    `zonegw group bootstrap`.
    """

    @property
    def members(self) -> dict[str, tuple[str, str]]:
        """The Raft address and API URL of each gateway in the static membership, by name."""
        return {name: (raft, f"https://{self.api_peers[name]}") for name, raft in sorted(self.raft_peers.items())}

    def __post_init__(self) -> None:
        declared = (self.name, self.authority, self.raft_peers, self.api_peers)
        addresses = [*self.raft_peers.values(), *self.api_peers.values()]
        require(
            (
                not any(declared) or (all(declared) and self.api_listen is not None),
                "static membership needs all of group.name, authority, raft_peers, api_peers and api_listen",
            ),
            (
                not all(declared) or self.name in self.raft_peers,
                f"group.name {self.name!r} is not among group.raft_peers ({', '.join(self.raft_peers)})",
            ),
            (
                self.raft_peers.keys() == self.api_peers.keys(),
                "group.raft_peers and group.api_peers must have the same names",
            ),
            (
                len(set(addresses)) == len(addresses),
                "group.raft_peers and group.api_peers have an address twice: give each listener its own",
            ),
            (
                self.copies_min is None or self.copies_min <= self.copies,
                f"group.copies_min must be at most group.copies ({self.copies}), not {self.copies_min}",
            ),
            (
                self.raft_listen != self.api_listen or self.raft_listen[1] == 0,
                "group.raft_listen and group.api_listen are the same: give each a port of its own",
            ),
        )
