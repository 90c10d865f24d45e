"""Fuzzes the registry's state machine with long random sequences of commands, called histories.

Most commands fit the state: they name images, sessions and blocks that exist. The others have extreme or wrong values,
or hold commands where none belong. One replica applies one command per entry. A second gets them in larger entries,
during a scrub, and sometimes deep in the stack. The checks are:

- no command raises an unexpected exception;
- the state is valid, at the intervals in HISTORIES;
- a refusal changes nothing, unless it is stored for an idempotency key or ends a session;
- after every entry of the second replica, both have the same results and the same digest.

The result of `fuzz` depends on the seed alone, so tests can compare it between processes whose sets have different
orders.
"""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, get_args

from chaos.fuzz.findings import Findings
from chaos.simulation.state import CHAIN_START, START_US, Document, Life, a_state, uuid_of
from raftreg.model import findings, owner_pages, public_images
from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from raftreg.protocol.wire import pack
from raftreg.state import commands, machine, queries
from raftreg.state.encoding.tables import FEATURE_LEVEL, View, hash16, read_head
from raftreg.state.integrity.scrub import Pass
from raftreg.state.limits import EPOCH_IDS
from raftreg.state.validators.image_rules import IMPORTED_STATUSES, MEMBER_STATUSES, STATUSES, VISIBILITIES
from raftreg.state.validators.values import NUMBER_MAX

HISTORIES = ((100, 1), (100, 1), (100, 1), (300, 1), (2000, 25))
"""The kinds of histories to draw from: (number of commands, commands between two validations of the state).

Long histories are validated less often, because validation takes longer as the state grows.
"""
CHANGES_KEPT = 30
SERVERS = ("web", "", "𝕊" * 255)
ZONES = ("fra", "ber", "ams")
GATEWAYS = {"gw1": "fra", "gw2": "ber", "gw3": "fra"}
EXTREMES = (-(2**63), -1, 0, 1, 2, NUMBER_MAX - 1, NUMBER_MAX, NUMBER_MAX + 1, 2**63, 2**64 - 1)
TEXTS = ("", "x", "ß" * 255, "a" * 256, "\x00", "\ud800", "properties.x", "members.p1", "*", "𝕊" * 200)
ENTRY_COMMANDS_MAX = 12
STACK_FRAMES = 300
_CHANGING_REFUSALS = ("session_diverged",)


class Session:
    """A simulated gateway's view of its session: fencing token, last sequence number, chain hash and ID blocks."""

    def __init__(self, uuid: str) -> None:
        self.uuid = uuid
        self.token = 1
        self.sequence = 0
        self.hash = CHAIN_START
        self.blocks: list[tuple[int, int]] = []


class Fuzzer:
    """A generator of random registry commands. `step` returns the next command, and `learn` takes its result.

    Each method that is named after an op generates a command of that type.
    """

    def __init__(self, random: Random) -> None:
        self.random = random
        self.numbers: list[int] = [1]
        self.next_uuid = 0
        self.sessions = {gateway: Session(uuid_of(gateway)) for gateway in GATEWAYS}
        self.epoch = (1, 0)
        self.revision = self.compacted = 0
        self.doomed = random.choice(ZONES)
        self.is_ending = False
        self.image_size = random.choice((0, 5, NUMBER_MAX, NUMBER_MAX // 128))  # a copy must have its image's size
        self.first = [self.opening(gateway, self.sessions[gateway]) for gateway in GATEWAYS]
        highest = FEATURE_LEVEL if self.maybe(0.6) else random.randint(FEATURE_LEVEL_MIN, FEATURE_LEVEL)
        levels = range(highest, FEATURE_LEVEL_MIN, -1)  # `step` takes them from the end
        self.first += [{"op": "raise_level", "level": level} for level in levels]
        # Some histories favour a few types of commands, and so reach deeper states with them.
        self.favourites = random.sample(list(_MAKERS), random.choice((2, 4, len(_MAKERS), len(_MAKERS))))

    # -- values ---------------------------------------------------------------------------------------------------

    def maybe(self, share: float) -> bool:
        return self.random.random() < share

    def some(self, *counts: int) -> int:
        """Choose one of the counts at random.

        The last is meant for an extreme value. It is chosen rarely, because large rows make everything slow.
        """
        return counts[-1] if self.maybe(0.02) else self.random.choice(counts[:-1])

    def anything(self, depth: int = 3) -> Any:
        choice = self.random.randrange(9 if depth else 7)
        if choice == 7:
            return [self.anything(depth - 1) for _ in range(self.random.randrange(4))]
        if choice == 8:
            return {self.random.choice((*TEXTS[:4], "op", "uuid")): self.anything(depth - 1) for _ in range(2)}
        values = (None, True, 1.5, b"\xff" * 16, self.random.choice(EXTREMES), self.text(), uuid_of("i1"))
        return values[choice]

    def text(self) -> str:
        text = self.random.choice(TEXTS)
        return "x" if text == "\ud800" else text  # msgpack can't hold it, so it can't arrive

    def size(self) -> int:
        return self.image_size if self.maybe(0.9) else self.random.choice((0, 1, NUMBER_MAX))

    def uuid(self) -> str:
        if self.maybe(0.9):
            self.next_uuid += 1
        return uuid_of(f"i{self.next_uuid}")

    def number(self) -> int:
        return self.random.choice(self.numbers[-20:]) if self.maybe(0.95) else self.random.choice((0, 7, NUMBER_MAX))

    def reference(self) -> Document:
        if self.maybe(0.2):
            return {"uuid": uuid_of(f"i{self.random.randrange(1, self.next_uuid + 2)}")}
        return {"sequence": self.random.randrange(1, 9)} if self.maybe(0.1) else {"number": self.number()}

    def actor(self) -> Document:
        gateway = self.random.choice(list(GATEWAYS))
        return self.random.choice(
            (
                {},
                {"user": "u", "admin": True},
                {"gateway": gateway, "zone": GATEWAYS[gateway]},
                {"certificate": "client a"},
            )
        )

    def locations(self) -> list[Document]:
        count = self.some(0, 1, 1, 2, 129 if self.maybe(0.2) else 128)
        size = self.size()
        first = self.random.randrange(3)
        return [
            {
                "zone": ZONES[n % 3],
                "store": "s",
                "key": f"k{self.next_uuid}-{first + n}",
                "size": size,
                "sha512": "ab" * 64,
            }
            for n in range(count)
        ]

    def attributes(self) -> Document:
        wanted: Document = {
            "name": self.text(),
            "owner": self.random.choice(("p1", "p2", "ß" * 255)),
            "size": self.size(),
            "protected": self.maybe(0.2),
            "visibility": self.random.choice(VISIBILITIES),
            "disk_format": self.random.choice(("raw", "qcow2", None)),
            "min_disk": self.size(),
            "status": self.random.choice(STATUSES),
        }
        return {name: wanted[name] for name in wanted if self.maybe(0.4)}

    def properties(self) -> Document:
        if self.maybe(0.3):
            return self.backup() | {"image_type": self.random.choice(("backup", "snapshot"))}
        return {f"p{n}": "x" * self.some(1, 500) for n in range(self.some(0, 1, 3, 128))}

    def backup(self) -> Document:
        server = self.random.choice(SERVERS)
        disk = {
            "server_described": f"{server} 9999-01-01T00:00:00Z",
            "server_disk_id": "volume",
            "server_point": f"{server} {self.random.choice((1970, 2001, 2001, 9999))}-01-01T00:00:00Z",
            "server_disk": self.random.choice(("1/1", "1/2", "1/2", "2/2", "2/2", "3/2")),
            "server_shares": self.random.choice((*(f"{other}/volume" for other in SERVERS), server, "x " * 20)),
        }
        return {"image_type": "backup", "instance_uuid": server} | (disk if self.maybe(0.6) else {})

    def members(self) -> Document:
        count = self.some(0, 1, 2, 128)
        return {f"m{n}": {"status": self.random.choice(MEMBER_STATUSES)} for n in range(count)}

    # -- commands -------------------------------------------------------------------------------------------------

    def create_image(self) -> Document:
        attributes = self.attributes()
        locations = self.locations()
        if self.maybe(0.8):
            attributes |= {"status": "active" if locations else "queued", "size": self.image_size}
        command: Document = {
            "op": "create_image",
            "uuid": self.uuid(),
            "attributes": attributes,
            "locations": locations,
            "properties": self.properties(),
            "tags": [f"t{n}" for n in range(self.some(0, 1, 128))],
        }
        if self.maybe(0.2):
            command["home_zone"] = self.random.choice(ZONES)
        if self.maybe(0.1):
            command["created_at"] = self.random.choice((1, START_US, NUMBER_MAX))
        return command

    def update_image(self) -> Document:
        if self.maybe(0.1):
            measured = [{**location, "md5": "0" * 32} for location in self.locations()[:1]]
            return {"op": "update_image", "image": self.reference(), "add_locations": measured, "late_hashes": True}
        if self.maybe(0.1):
            withdrawal = {"set": {"visibility": "private"}, "withdraws_from": self.random.randint(1, 3)}
            return {"op": "update_image", "image": self.reference(), **withdrawal}
        if self.maybe(0.1):
            return {"op": "update_image", "image": self.reference(), "set_members": {"p1": {}}, "resent": 5}
        changes = self.attributes() | {f"properties.{name}": value for name, value in self.properties().items()}
        command: Document = {
            "op": "update_image",
            "image": self.reference(),
            "set": changes,
            "unset": [f"properties.p{n}" for n in range(self.some(0, 0, 2, 128))],
            "add_locations": self.locations() if self.maybe(0.3) else [],
            "set_members": self.members(),
            "remove_members": [f"m{n}" for n in range(100, 120)] if self.maybe(0.2) else [],
        }
        if self.maybe(0.5):
            command["set"] = {"name": self.random.choice("abc")}
        elif self.maybe(0.1):
            command["set"] = {"listed_in": self.random.choice((None, ["fra"], ["ams", "ber"]))}
        return command if self.maybe(0.7) else {**command, "base_version": self.random.randrange(1, 9)}

    def delete_image(self) -> Document:
        return {"op": "delete_image", "image": self.reference()} | ({"rotated": True} if self.maybe(0.2) else {})

    def imported(self) -> Document:
        """Choose the zone and UUID for an import command, from so few values that different commands hit the same
        image.
        """
        return {"zone": self.random.choice(ZONES[:2]), "uuid": uuid_of(f"i{self.random.randrange(1, 6)}")}

    def import_image(self) -> Document:
        zone, uuid = self.imported().values()
        times = {name: self.random.choice((0, START_US)) for name in ("created_at", "updated_at")}
        image = {
            "uuid": uuid.upper() if self.maybe(0.2) else uuid,
            **times,
            "size": self.image_size,
            "checksum": "c" * 32,
            "status": "active" if self.maybe(0.8) else self.random.choice(IMPORTED_STATUSES),
            "tags": [self.text()],
            "members": {project: member | times for project, member in self.members().items()},
            "locations": [{"zone": zone, "store": "s", "key": f"{zone:032}.borrowed.{uuid}"}]
            if self.maybe(0.9)
            else [],
            "properties": self.properties(),
            **(self.attributes() if self.maybe(0.3) else {}),
        }
        return {"op": "import_image", "zone": zone, "image": image, "mark": self.random.choice("ab")}

    def withdraw_import(self) -> Document:
        return {"op": "withdraw_import", **self.imported(), "force": self.maybe(0.7)}

    def finish_import(self) -> Document:
        zone, uuid = self.imported().values()
        keys = {f"{zone:032}.borrowed.{uuid}": f"{zone:032}.owned.{uuid}"}
        return {"op": "finish_import", "zone": zone, "uuid": uuid, "keys": keys}

    def confirm_deletions(self) -> Document:
        numbers = [self.number() for _ in range(self.some(1, 9, 512))]
        return {"op": "confirm_deletions", "zone": self.random.choice(ZONES), "numbers": numbers}

    def allocate_ids(self) -> Document:
        return {"op": "allocate_ids", "count": self.random.choice((1, 2, 65_536))}

    def open_session(self) -> Document:
        gateway = self.random.choice(list(GATEWAYS))
        if self.maybe(0.1):
            self.sessions[gateway] = Session(uuid_of(f"{gateway} {self.random.randrange(200)}"))
        return self.opening(gateway, self.sessions[gateway])

    def opening(self, gateway: str, session: Session) -> Document:
        epoch, began = self.epoch
        older = epoch > 1 and self.maybe(0.3)
        acked = session.sequence + (3 if older and self.maybe(0.5) else 0)
        command: Document = {
            "op": "open_session",
            "gateway": gateway,
            "session": session.uuid,
            "zone": GATEWAYS[gateway],
            "highest_sequence": acked,
            "acked_sequence": acked,
            "acked_hash": session.hash,
            "epoch": epoch - 1 if older else epoch,
            "epoch_began": 0 if older else began,
        }
        if older:
            command["highest_number"] = self.random.choice((0, self.numbers[-1], self.numbers[-1] + 2**25, NUMBER_MAX))
        return command

    def grant_block(self) -> Document:
        gateway = self.random.choice(list(GATEWAYS))
        session = self.sessions[gateway]
        size = self.random.choice((1, 5, 2**24))
        return {"op": "grant_block", "gateway": gateway, "session": session.uuid, "size": size, "token": session.token}

    def seal_blocks(self) -> Document:
        return {"op": "seal_blocks", "gateway": self.random.choice(list(GATEWAYS))}

    def session_operation(self) -> Document:
        gateway = self.random.choice(list(GATEWAYS))
        session = self.sessions[gateway]
        inner = self.random.choice((self.create_image, self.update_image, self.update_image, self.delete_image))()
        if inner["op"] == "create_image" and session.blocks and self.maybe(0.5):
            first, last = self.random.choice(session.blocks)
            inner["number"] = self.random.randrange(first, min(last, first + 9) + 1)
        elif self.maybe(0.15):
            inner = self.mutate(self.command()) if self.maybe(0.5) else self.command()
        payload = pack(inner) if self.maybe(0.98) else self.random.randbytes(9)
        sequence = session.sequence + (1 if self.maybe(0.98) else self.random.randrange(-1, 4))
        return {
            "op": "session_operation",
            "gateway": gateway,
            "session": session.uuid,
            "sequence": sequence,
            "previous_hash": session.hash,
            "payload": payload,
        }

    def register_zone(self) -> Document:
        capabilities = {f"c{n}": self.random.choice((1, "x", None, True)) for n in range(self.some(0, 2, 300))}
        return {"op": "register_zone", "zone": self.random.choice(ZONES), "capabilities": capabilities}

    def register_gateway(self) -> Document:
        gateway = f"more{self.random.randrange(80)}" if self.maybe(0.7) else "gw1"
        zone = "ams" if self.maybe(0.8) else self.random.choice(ZONES)
        return {"op": "register_gateway", "zone": zone, "gateway": gateway, "endpoint": self.text()}

    def set_zone_lease(self) -> Document:
        return {"op": "set_zone_lease", "zone": self.random.choice(ZONES), "live": self.maybe(0.5)}

    def retire_zone(self) -> Document:
        """Generate a `retire_zone` command.

        A retired zone refuses most commands permanently. So a history retires at most one zone, and until then the
        command mostly names a zone that doesn't exist.
        """
        zone = self.doomed if self.is_ending or self.maybe(0.15) else "nowhere"
        self.is_ending = self.is_ending or zone == self.doomed
        return {"op": "retire_zone", "zone": zone, "new_home": self.random.choice(ZONES), "force": self.maybe(0.5)}

    def restrict_zone(self) -> Document:
        """Generate a `restrict_zone` command. It mostly lifts the restriction, under which many writes are refused."""
        projects = self.random.choice((["p1"], ["p1", "p2"], [])) if self.maybe(0.3) else None
        return {"op": "restrict_zone", "zone": self.random.choice(ZONES), "projects": projects}

    def recover_restriction(self) -> Document:
        return {"op": "recover_restriction", "zone": self.random.choice(ZONES), "projects": ["p1", "p2"]}

    def revoke_certificates(self) -> Document:
        """Generate a `revoke_certificates` command. It rarely names a gateway, because that ends the gateway's
        session.
        """
        role = "gateway" if self.maybe(0.1) else "client"
        name = self.random.choice([*GATEWAYS, "other"])
        until = self.random.choice((1, 2, NUMBER_MAX))
        return {"op": "revoke_certificates", "role": role, "name": name, "issued_until": until, "signature": b"s"}

    def compact_changes(self) -> Document:
        expiry = self.random.choice(({}, {"history_keep_s": 0}, {"history_keep_s": NUMBER_MAX}))
        return {"op": "compact_changes", "floor": self.random.choice((1, self.revision + 1, NUMBER_MAX)), **expiry}

    def add_archive_file(self) -> Document:
        return {"op": "add_archive_file", "digest": bytes(16), "size": self.size()}

    def archive_images(self) -> Document:
        checksums = self.random.choice(({}, {"checksums": [0]}))
        return {"op": "archive_images", "serial": self.some(1, 2, 9), "numbers": self.numbers[-40:], **checksums}

    def expire_archive(self) -> Document:
        keep_s = self.random.choice((0, NUMBER_MAX))
        return {"op": "expire_archive", "serials": [self.some(1, 2, 9)], "history_keep_s": keep_s}

    def set_quota(self) -> Document:
        most = self.random.choice((None, None, None, 0, 5, NUMBER_MAX))
        return {"op": "set_quota", "project": self.random.choice(("p1", "p2")), "images_max": most, "bytes_max": most}

    def set_metadef(self) -> Document:
        schema = {"title": self.text(), "type": "string", "default": self.anything()}
        tags = [{"name": f"t{n}"} for n in range(self.some(0, 1, 3, 9000))]
        definition = {"properties": {"p": schema} if self.maybe(0.5) else {}, "tags": tags}
        command: Document = {"op": "set_metadef", "namespace": f"n{self.random.randrange(self.some(3, 3, 999))}"}
        if command["namespace"] == "n2":
            command["namespace"] = "𝕊" * 80  # the longest key
        command["definition"] = definition if self.maybe(0.8) else None
        if self.maybe(0.3):
            command["base_revision"] = self.random.choice((0, 0, self.revision, 7))
        return command

    def set_rule(self) -> Document:
        some = self.random.sample(ZONES, self.random.choice((1, 2)))
        where = self.random.choice(({"to_zones": some}, {"copies": len(some) + 1}, {"to_zones": some, "copies": 2}))
        which = self.random.choice(({}, {"projects": ["p1"]}, {"from_zones": ["fra"]}, {"keep_s": 9, "store": "s"}))
        rule = {**where, **which} if self.maybe(0.8) else None
        return {"op": "set_rule", "name": f"r{self.random.randrange(self.some(3, 3, 999))}", "rule": rule}

    def apply_rules(self) -> Document:
        return {"op": "apply_rules"}

    def expire_keys(self) -> Document:
        return {"op": "expire_keys"}

    def forget_servers(self) -> Document:
        named = {"server": self.random.choice(SERVERS), "project": self.random.choice(("p1", None))}
        return {"op": "forget_servers", "servers": [named]}

    def report_servers(self) -> Document:
        finding = {
            "server": self.random.choice(SERVERS),
            "project": "p1",
            "name": self.text(),
            "reason": self.text(),
            "result": self.random.choice(get_args(findings.Result)),
            "time": self.random.choice((1, 2**55)),
            "lacks": [lack for lack in get_args(findings.Lack) if self.maybe(0.2)],
        }
        return {"op": "report_servers", "zone": self.random.choice(ZONES), "findings": [finding], "last_run": 1}

    def set_doubts(self) -> Document:
        owners = ["p1"] if self.maybe(0.5) else []
        kept = self.numbers[-2:] if self.maybe(0.5) else []
        doubts = {"problem": None, "owners": owners, "kept": kept}
        verified = {"verified": {"default": self.random.randint(1, 3)}} if self.maybe(0.3) else {}
        ends = (0, owner_pages.END // 2, owner_pages.END)
        covered = {"first": self.random.choice(ends), "end": self.random.choice(ends)}
        page = {"owners_range": covered} if self.maybe(0.3) else {}
        return {"op": "set_doubts", "zone": self.random.choice(ZONES), "doubts": doubts, **verified, **page}

    def record_drill(self) -> Document:
        backup = uuid_of(f"i{self.random.randrange(1, self.next_uuid + 2)}")
        drill = {"backup": backup, "failure": self.random.choice((None, "no output"))}
        return {"op": "record_drill", "zone": self.random.choice(ZONES), **drill}

    def set_places(self) -> Document:
        places = {store: self.random.choice((None, [""], ["a"], ["b"], ["a", "c"])) for store in ("default", "s")}
        return {"op": "set_places", "zone": self.random.choice(ZONES), "places": places}

    def offer_copy(self) -> Document:
        zone = self.random.choice(ZONES)
        alias = f"i{self.random.randrange(1, self.next_uuid + 3)}"
        image = {"uuid": uuid_of(alias), "created_at": 1, "updated_at": 1, "status": "active", "size": self.size()}
        image["properties"] = self.backup()
        image["locations"] = [{"zone": zone, "store": "s", "key": alias + zone, "size": image["size"]}]
        home = self.random.choice(ZONES)
        number = self.random.choice(self.numbers)
        more = {"replica": {"origin": home, "keep_s": 9}, "deleted": self.maybe(0.5)} if self.maybe(0.8) else {}
        return {"op": "offer_copy", "zone": zone, "image": image, "number": number, "home": home, **more}

    def set_prefetched(self) -> Document:
        zone = self.random.choice(ZONES)
        alias = f"i{self.random.randrange(1, self.next_uuid + 2)}"
        copy = {"zone": zone, "store": "s", "key": alias + self.random.choice(ZONES), "size": self.size()}
        location = self.random.choice((copy, copy, copy | {"status": "pending"}, None))
        return {"op": "set_prefetched", "zone": zone, "uuid": uuid_of(alias), "location": location}

    def report_holdings(self) -> Document:
        lacking = {self.random.choice(list(public_images.WHY)): self.numbers[-1:]}
        holdings = {"prefetches": self.maybe(0.5), "held": self.numbers[-3:-1], "lacking": lacking, "replaced": []}
        if self.maybe(0.3):
            holdings["verdicts"] = {self.random.choice(list(public_images.VERDICTS)): self.numbers[-1:]}
        return {"op": "report_holdings", "zone": self.random.choice(ZONES), "holdings": holdings}

    def begin_epoch(self) -> Document:
        epoch = self.epoch[0] + self.random.choice((0, 1, 1, 2, 100))
        command: Document = {"op": "begin_epoch", "epoch": epoch}
        if self.maybe(0.3):
            command["id_floor"] = self.random.choice((1, self.numbers[-1], epoch * EPOCH_IDS - 2**25))
        return command

    def atomic(self) -> Document:
        makers = (self.create_image, self.update_image, self.delete_image, self.allocate_ids, self.register_zone)
        count = self.some(0, 1, 3, 6, 513)
        operations = [self.random.choice(makers)() for _ in range(min(count, 6))]
        if self.maybe(0.1):
            operations.append(self.command())
        return {"op": "atomic", "operations": operations * (count // 6) if count > 6 else operations}

    def command(self) -> Document:
        """Generate a command of a random type, without the bias that `step` has towards a few types."""
        command: Document = getattr(self, self.random.choice(_MAKERS))()
        return command

    def mutate(self, command: Document) -> Document:
        """Return the command with one wrong, extreme, missing or unknown field, or with another command in it."""
        field = self.random.choice((*command, "actor", "key", "force", "nonsense"))
        if self.maybe(0.2):
            return {name: value for name, value in command.items() if name != field}
        value: Any = self.command() if self.maybe(0.3) else self.anything()
        if field == "op" and not self.maybe(0.5):
            value = self.random.choice(_MAKERS)
        return {**command, field: value}

    def step(self) -> Document:
        if self.first:
            return self.first.pop()
        if self.revision > self.compacted + 2 * CHANGES_KEPT:
            self.compacted = self.revision - CHANGES_KEPT
            return {"op": "compact_changes", "floor": self.compacted}
        command: Document = getattr(self, self.random.choice(self.favourites))() if self.maybe(0.7) else self.command()
        if self.maybe(0.4):
            command["actor"] = self.actor()
        if self.maybe(0.1):
            command["key"] = f"k{self.random.randrange(9)}"
        spoilt = self.mutate(command) if self.maybe(0.1) else command
        # An entry with an op that no release knows can't be proposed.
        return spoilt if spoilt.get("op") in _MAKERS else command

    def learn(self, command: Document, result: Document, time_us: int) -> None:
        """Remember the image numbers, sessions and epoch in a result, so that later commands can refer to them.

        `time_us` is the state's clock.
        """
        if "error" in result:
            return
        ok = result["ok"]
        self.revision = ok.get("revision", self.revision)
        session = self.sessions.get(command.get("gateway", ""), Session(""))  # a wrong name can be a valid one
        if command["op"] == "session_operation":
            if not ok.get("replayed"):
                session.sequence = ok["sequence"]
                session.hash = hash16(command["previous_hash"] + command["payload"])
            ok = ok.get("result", {}).get("ok", {})
        elif command["op"] == "open_session":
            session.token = ok["token"]
            session.sequence = ok["last_sequence"]
            session.hash = ok["last_hash"]
            self.epoch = (ok["epoch"], ok["epoch_began"])
        elif command["op"] == "grant_block":
            session.blocks.append((ok["first"], ok["last"]))
        elif command["op"] == "begin_epoch":
            self.epoch = (ok["epoch"], time_us)
        if ok.get("number"):
            self.numbers.append(ok["number"])


_MAKERS = tuple(sorted(commands.OPS - {"raise_level"}))  # `Fuzzer` raises the level at the start of a history


def outcome(result: Document) -> str:
    inner = result.get("ok", {}).get("result", result)
    return str(inner.get("error", {}).get("code", "ok"))


def deep(frames: int, life: Life, entry: list[Document]) -> list[Document]:
    """Apply a log entry `frames` calls deeper in the stack, to test that its results don't depend on the stack
    depth.
    """
    return deep(frames - 1, life, entry) if frames else life.do(*entry)


def history(random: Random, count: int, validated_every: int, reached: Counter[str]) -> str:
    """Apply `count` random commands to two replicas, assert that they agree, and return the final state digest.

    `reached` counts the outcomes by type of command.
    """
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory()))
        scrub = Pass()
        life = Life(stack.enter_context(a_state(directory, "one", level=FEATURE_LEVEL_MIN)))
        view = stack.enter_context(a_state(directory, "other", level=FEATURE_LEVEL_MIN))
        other = Life(View(view.txn, view.db, scrub.watch, view.env), validate=False)
        fuzzer = Fuzzer(random)
        entry: list[Document] = []
        expected: list[Document] = []
        for number in range(count):
            if not entry and fuzzer.maybe(0.5):
                step = random.choice((1, 1_000_000, 3_600_000_000, 90_000_000_000, -5, -(10**12)))
                usual = life.now_us if 0 < life.now_us < 2 * START_US else START_US
                life.now_us = other.now_us = usual + step if fuzzer.maybe(0.99) else random.choice(EXTREMES)
            life.validate = number % validated_every == 0
            command = fuzzer.step()
            before = life.digest() if entry else ""  # the first command of an entry may advance the clock
            (result,) = life.do(command)
            reached[f"{command['op']}: {outcome(result)}"] += 1
            if (
                before
                and "error" in result
                and "key" not in command
                and result["error"]["code"] not in _CHANGING_REFUSALS
            ):
                assert life.digest() == before, f"a refusal changed the state: {command} {result}"
            fuzzer.learn(command, result, read_head(life.view).time_us)
            entry.append(command)
            expected.append(result)
            if len(entry) == ENTRY_COMMANDS_MAX or fuzzer.maybe(0.2) or number == count - 1:
                assert deep(random.choice((0, STACK_FRAMES)), other, entry) == expected
                assert other.digest() == life.digest()
                if scrub.step(other.view, 50, 1 << 20):
                    assert scrub.findings == []
                    scrub = Pass()
                    other = Life(View(view.txn, view.db, scrub.watch, view.env), validate=False)
                    other.now_us = life.now_us
                entry = []
                expected = []
        machine.validate_state(other.view)
        assert queries.counts(other.view) == queries.counts(life.view)
        return life.digest()


def fuzz(random: Random, count: int) -> tuple[str, Counter[str]]:
    """Fuzz the state machine with `count` commands, split into sequences that each start from an empty state.

    Returns a hash of the final state digests, and the count of each outcome by type of command.
    """
    reached: Counter[str] = Counter()
    chain = ""
    while count > 0:
        length, validated_every = random.choice(HISTORIES)
        chain = hash16((chain + history(random, min(count, length), validated_every, reached)).encode()).hex()
        count -= length
    return chain, reached


def check(random: Random, count: int, findings: Findings) -> None:
    """Fuzz the state machine with `count` commands, and count their outcomes. A violation raises AssertionError."""
    _, reached = fuzz(random, count)
    findings.statuses.update({f"apply {name}": times for name, times in reached.items()})
