"""A fault that sends malformed commands with a valid gateway certificate. No command may crash a process."""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
import uuid
from collections.abc import Iterator
from typing import Any

import msgpack

from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault
from raftreg import errors
from raftreg.client.arguments import PendingWrite
from raftreg.client.client import Client
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject
from raftreg.state.encoding.tables import NUMBER_MAX, hash16
from raftreg.state.validators.image_rules import LOCATIONS_MAX

# An error of the registry does not end the fault: other faults may be active.
_DEADLINE_S = 10.0
_HUGE = 17
_NESTED = b"\x91" * 500 + b"\xc0"
_EXTREME: tuple[Any, ...] = (
    None,
    True,
    -1,
    NUMBER_MAX,
    2**64 - 1,
    -(2**63),
    1e308,
    "",
    "\0",
    "ß" * 300,
    b"\xff" * 17,
    [],
    {},
    [[]],
)
_OPS = ("create_image", "update_image", "delete_image", "atomic", "allocate_ids", "begin_epoch", "raise_level")


class PoisonedMessage(Fault):
    """A fault in which a fake gateway opens a session and sends malformed, extreme or forbidden commands.

    It also creates public images with unusual values, which every other gateway receives through the changefeed.
    """

    name = "poisoned-message"

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._chance = random.Random(chance.getrandbits(64))
        self._zone = chance.choice([*cluster.wiring.gateways.values()])
        self._gateway = f"rogue-{chance.getrandbits(32):08x}"
        self._created: list[str] = []
        return Aim(f"from {self._gateway} of {self._zone}")

    def inject(self, cluster: ClusterUnderTest) -> None:
        directory = cluster.base / self._gateway
        authority = certificates.load_authority(cluster.wiring.registry)
        tls = certificates.issue(authority, Subject(self._gateway, "gateway", self._zone), directory)
        try:
            asyncio.run(self._send(cluster, certificates.api_client_context(tls)))
        finally:
            shutil.rmtree(directory)

    def heal(self, cluster: ClusterUnderTest) -> None:
        """Delete the images that the fault created, because the checker would find no client request for them."""
        asyncio.run(self._delete(cluster))

    async def _send(self, cluster: ClusterUnderTest, tls: Any) -> None:
        session = str(uuid.UUID(int=self._chance.getrandbits(128), version=4))
        chain = bytes(16)
        async with Client(cluster.registry_urls, ssl=tls, deadline_s=_DEADLINE_S) as registry:
            with contextlib.suppress(errors.RegistryError):
                await registry.open_session(
                    gateway=self._gateway,
                    zone=self._zone,
                    session=session,
                    highest_sequence=0,
                    acked_sequence=0,
                    acked_hash=chain,
                )
            sequence = 1
            for payload in self._payloads():
                operation: PendingWrite = {"sequence": sequence, "previous_hash": chain, "payload": payload}
                with contextlib.suppress(errors.RegistryError):
                    (result,) = await registry.session_operations(session, [operation], gateway=self._gateway)
                    if "ok" in result:  # the session has applied it, even if it was refused
                        sequence += 1
                        chain = hash16(chain + payload)

    async def _delete(self, cluster: ClusterUnderTest) -> None:
        async with cluster.client(_DEADLINE_S) as registry:
            for image_id in self._created:
                with contextlib.suppress(errors.ImageNotFound, errors.ImageDeleted):
                    await registry.delete_image({"uuid": image_id}, force=True)

    def _payloads(self) -> Iterator[bytes]:
        """Yield the payloads to send in the session: first malformed commands, then valid creates with extreme
        values.
        """
        chance = self._chance
        yield b""
        yield chance.randbytes(40)
        yield _NESTED
        for value in _EXTREME:
            yield msgpack.packb({"op": value})
            yield msgpack.packb({"op": "atomic", "operations": [{"op": value}]})
            fields = {name: chance.choice(_EXTREME) for name in ("uuid", "attributes", "image", "set", "locations")}
            yield msgpack.packb({"op": chance.choice(_OPS), **fields})
        for number in range(3):
            yield msgpack.packb(self._odd_image(number))
        for _ in range(_HUGE):
            yield msgpack.packb(self._huge_image())

    def _huge_image(self) -> dict[str, Any]:
        """Return a valid command that creates an image of maximum size. _HUGE such images overflow a 64-bit byte
        count.
        """
        image_id = str(uuid.UUID(int=self._chance.getrandbits(128), version=4))
        self._created.append(image_id)
        locations = [
            {"zone": self._zone, "store": "nowhere", "key": f"{image_id}-{number}", "size": NUMBER_MAX}
            for number in range(LOCATIONS_MAX)
        ]
        attributes = {"name": "huge", "owner": "rogue", "status": "active", "size": NUMBER_MAX}
        return {"op": "create_image", "uuid": image_id, "attributes": attributes, "locations": locations}

    def _odd_image(self, number: int) -> dict[str, Any]:
        """Return a valid command that creates a public image with unusual values, such as control characters."""
        image_id = str(uuid.UUID(int=self._chance.getrandbits(128), version=4))
        self._created.append(image_id)
        attributes = {"name": "\x1b[2J\u202e" * 20, "owner": "rogue", "visibility": "public", "min_disk": NUMBER_MAX}
        if number:
            location = {"zone": self._zone, "store": "nowhere", "key": f"{image_id}/../{number}"}
            return {
                "op": "create_image",
                "uuid": image_id,
                "attributes": {**attributes, "status": "active"},
                "locations": [location],
                "created_at": 1,
                "tags": ["\u2028"],
                "properties": {"\u202e": "\ud7ff"},
            }
        return {"op": "create_image", "uuid": image_id, "attributes": attributes}
