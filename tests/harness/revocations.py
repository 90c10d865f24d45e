"""Revokes the certificates of many names at once, as years of decommissioned gateways do."""

import msgspec

from raftreg.credentials.certificates import load_authority
from raftreg.credentials.revocations import Revocation
from tests.harness.registry import Registry

_COMMANDS_AT_ONCE = 200


async def revoke_many(cluster: Registry, numbers: range) -> list[Revocation]:
    """Revoke the gateways `edge-NUMBER` in a few log entries, and return the revocations."""
    authority = load_authority(cluster.directory)
    revocations = [Revocation.make(authority, "gateway", f"edge-{number}") for number in numbers]
    commands = [{"op": "revoke_certificates", **msgspec.structs.asdict(revocation)} for revocation in revocations]
    leader = cluster.peers[await cluster.leader()]
    for first in range(0, len(commands), _COMMANDS_AT_ONCE):
        results = await leader.proposer.propose(commands[first : first + _COMMANDS_AT_ONCE])
        assert all("ok" in result for result in results), results
    return revocations
