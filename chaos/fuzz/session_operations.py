"""Fuzzes the registry with mutated commands in a gateway's session.

The operations have valid sequence numbers and hashes, so that the state machine goes on to process their payloads.
"""

from __future__ import annotations

import random
import uuid
from typing import Any

from chaos.fuzz.findings import Findings
from chaos.fuzz.values import Values
from raftreg import errors
from raftreg.client.arguments import PendingWrite
from raftreg.client.client import Client
from raftreg.protocol import wire

_IMAGES = 40
_SHOWN_BYTES_MAX = 1500


async def send(client: Client, gateway: str, zone: str, count: int, findings: Findings, chance: random.Random) -> None:
    """Send `count` session operations, most of them mutated. Errors with a status of 500 or more become findings.

    `client` has the gateway's certificate.
    """
    values = Values(chance)
    session = str(uuid.UUID(int=chance.getrandbits(128), version=4))
    sequence = 0
    running_hash = wire.CHAIN_START
    await client.open_session(
        gateway=gateway, zone=zone, session=session, highest_sequence=0, acked_sequence=0, acked_hash=running_hash
    )
    for _ in range(count):
        findings.inputs["sessions"] += 1
        command: Any = _command(chance, zone)
        for _ in range(chance.choice((0, 1, 1, 2, 4))):
            command = values.mutate(command)
        payload = values.encoded(command, as_msgpack=True)
        operation: PendingWrite = {"sequence": sequence + 1, "previous_hash": running_hash, "payload": payload}
        try:
            await client.session_operations(session, [operation])
        except errors.RegistryError as error:
            findings.statuses[f"sessions {error.http_status}"] += 1
            if error.http_status >= 500:
                shown = payload[:_SHOWN_BYTES_MAX].hex()
                findings.report(f"sessions {error.code}", f"sessions: {error.code} {error}; payload {shown}")
            continue
        findings.statuses["sessions 200"] += 1
        sequence = sequence + 1
        running_hash = wire.chain_hash(running_hash, payload)


def _command(chance: random.Random, zone: str) -> dict[str, Any]:
    image = f"00000000-0000-4000-9000-{chance.randrange(_IMAGES):012x}"
    location = {
        "zone": zone,
        "store": "file",
        "key": f"{chance.getrandbits(128):032x}",
        "size": 5,
        "md5": None,
        "sha512": None,
        "status": "active",
    }
    commands: list[dict[str, Any]] = [
        {
            "op": "create_image",
            "uuid": image,
            "home_zone": zone,
            "properties": {"a": "b"},
            "tags": ["t"],
            "attributes": {"name": "x", "owner": "demo", "status": "active", "size": 5, "disk_format": "raw"},
            "locations": [location],
        },
        {
            "op": "update_image",
            "image": {"uuid": image},
            "base_version": 1,
            "unset": ["properties.a"],
            "set": {"name": "y", "min_disk": 1, "tags": ["u"], "properties.c": "d", "protected": False},
            "set_members": {"other": {"status": "pending"}},
        },
        {"op": "update_image", "image": {"uuid": image}, "add_locations": [location]},
        {"op": "delete_image", "image": {"uuid": image}, "force": True},
    ]
    if chance.random() < 0.2:
        return {"op": "atomic", "operations": chance.sample(commands, 3)}
    return chance.choice(commands)
