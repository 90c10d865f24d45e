"""Commands for a replicated state without a peer (`chaos.simulation.state`), and a gateway's session with it."""

from __future__ import annotations

from typing import Any

from chaos.simulation.state import CHAIN_START, START_US, Document, Life, a_state, no_defect, uuid_of
from raftreg.protocol.wire import pack
from raftreg.state.encoding.tables import hash16

__all__ = ["CHAIN_START", "START_US", "Document", "Gateway", "Life", "a_state", "no_defect", "uuid_of"]


def create(alias: str, **more: Any) -> Document:
    """Return a command that creates an image named `alias`. `more` are attributes and arguments of the command."""
    arguments = {name: more.pop(name) for name in _ARGUMENTS if name in more}
    return {"op": "create_image", "uuid": uuid_of(alias), "attributes": {"name": alias} | more, **arguments}


_ARGUMENTS = ("actor", "key", "properties", "tags", "home_zone", "number", "locations")


def update(number: int, **arguments: Any) -> Document:
    return {"op": "update_image", "image": {"number": number}} | arguments


def delete(number: int, **arguments: Any) -> Document:
    return {"op": "delete_image", "image": {"number": number}, **arguments}


def location(key: str, zone: str = "fra") -> Document:
    return {"zone": zone, "store": zone, "key": key, "size": 1, "md5": None, "sha512": None, "status": "active"}


def imported(alias: str, zone: str = "fra", **fields: Any) -> Document:
    """Return a command that imports an active image with borrowed data. `fields` override those of its record."""
    uuid = uuid_of(alias)
    record = {
        "uuid": uuid, "name": alias, "owner": "demo", "status": "active", "size": 1, "checksum": "c" * 32,
        "created_at": 1_000_000, "updated_at": 2_000_000,
        "locations": [{"zone": zone, "store": "default", "key": f"{hash16(zone.encode()).hex()}.borrowed.{uuid}"}],
    } | fields  # fmt: skip
    return {"op": "import_image", "zone": zone, "image": record, "mark": hash16(pack(record)).hex()}


class Gateway:
    """The gateway's side of one session: sequence numbers and hash chain."""

    def __init__(self, life: Life, gateway: str = "gw1", zone: str = "fra", session: str = "s1") -> None:
        self.life = life
        self.gateway = gateway
        self.zone = zone
        self.session = uuid_of(session)
        self.sequence = 0
        self.hash = CHAIN_START
        self.token = 0

    def open(self, **account: Any) -> Document:
        """Open the session. `account` overrides fields of the handshake."""
        opened = self.life.ok(self.opening(**account))
        self.token = opened["token"]
        return opened

    def opening(self, **account: Any) -> Document:
        """Return the command that opens the session."""
        own = {"highest_sequence": self.sequence, "acked_sequence": self.sequence, "acked_hash": self.hash}
        return {
            "op": "open_session", "gateway": self.gateway, "zone": self.zone, "session": self.session, **own, **account
        }  # fmt: skip

    def grant(self, size: int) -> Document:
        """Request an ID block of this size, and return the result."""
        return self.life.ok(self.asking(size))

    def asking(self, size: int, **changes: Any) -> Document:
        """Return the command that requests an ID block of this size."""
        return {
            "op": "grant_block", "gateway": self.gateway, "session": self.session, "size": size, "token": self.token
        } | changes  # fmt: skip

    def carry(self, inner: Document) -> Document:
        """Wrap a command as the session's next operation, and advance the sequence number and the hash chain."""
        command = self.operation(self.sequence + 1, self.hash, pack(inner))
        self.sequence += 1
        self.hash = hash16(command["previous_hash"] + command["payload"])
        return command

    def operation(self, sequence: int, previous_hash: bytes, payload: bytes) -> Document:
        return {
            "op": "session_operation", "gateway": self.gateway, "session": self.session, "sequence": sequence,
            "previous_hash": previous_hash, "payload": payload,
        }  # fmt: skip

    def send(self, inner: Document) -> Document:
        """Apply a command as the session's next operation, and return the inner command's result."""
        result: Document = self.life.ok(self.carry(inner))["result"]
        return result
