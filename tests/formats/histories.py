"""Random log entries, each with the digest that it leads to. As a script, it writes them into a file.

It then runs with the product and the tests of the release on PYTHONPATH.
"""

import lzma
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from random import Random

import msgpack

from chaos.fuzz.apply import Fuzzer
from raftreg.protocol.wire import pack
from raftreg.state.encoding.tables import View, read_head
from tests.harness.state.replication import BACKUPS, ZONES, copy, joining, lease, retire, rule, settle
from tests.harness.state.servers import ADMIN, NO_DOUBTS, TENANT, backup, naming
from tests.harness.state_life import Document, Life, a_state, delete, update

SEEDS = 8
SERVERS = ("web", "db", "mail")


class Recorded(Life):
    def __init__(self, view: View) -> None:
        super().__init__(view, validate=False)
        self.entries: list[tuple[bytes, str]] = []

    def do(self, *commands: Document) -> list[Document]:
        results = super().do(*commands)
        self.entries.append((pack([1, self.now_us, list(commands)]), self.digest()[:8]))
        return results


def any_commands(life: Life, random: Random) -> None:
    fuzzer = Fuzzer(random)
    for _ in range(200):
        life.now_us += 1_000_000
        (result,) = life.do(command := fuzzer.step())
        fuzzer.learn(command, result, read_head(life.view).time_us)


def rotation(life: Life, random: Random) -> None:
    """Backups rotate, some before their successor is copied. Halfway, their home or their target is retired."""
    life.do(*map(joining, ZONES), *map(lease, ZONES), rule(**BACKUPS, keep_s=random.choice((0, 60))))
    home, newest = "fra", dict[str, int]()
    for night in range(30):
        if night == 15:
            life.ok(lease(lost := random.choice(("fra", "ams")), live=False))
            retire(life, lost, home := "lon")
        server = random.choice(SERVERS)
        number = backup(life, server, zone=home, properties=naming(life, f"{server} {night}", server))
        uuid, old, zone = life.image(number)["uuid"], random.randint(1, number), random.choice(("ams", "ber"))
        usual = [copy(number, "ams", size=1), delete(newest.get(server, old), rotated=random.random() < 0.5)]
        rare = [
            copy(number, "ber", size=1),
            delete(number),
            lease(random.choice(ZONES), live=random.random() < 0.5),
            rule(**BACKUPS | {"to_zones": [zone]}),
            update(number, remove_locations=[f"{number} ams"], actor=random.choice((TENANT, ADMIN, {"zone": "ams"}))),
            {"op": "confirm_deletions", "zone": zone, "numbers": [old]},
            {"op": "forget_servers", "servers": [{"server": server, "project": "p"}]},
            {"op": "record_drill", "zone": zone, "backup": uuid, "failure": random.choice((None, "no output"))},
            {"op": "set_doubts", "zone": zone, "doubts": NO_DOUBTS | {"kept": [old]}},
        ]
        for command in [*random.sample(usual, random.choice((1, 2, 2))), random.choice(rare)]:
            life.do(command | {"key": str(life.index)})  # with a key, the digest covers the result
        settle(life)
        newest[server] = number


def history(workload: Callable[[Life, Random], None], seed: int) -> list[tuple[bytes, str]]:
    with tempfile.TemporaryDirectory() as directory, a_state(Path(directory)) as view:
        workload(life := Recorded(view), Random(seed))
        return life.entries


if __name__ == "__main__":
    histories = [history(workload, seed) for workload in (any_commands, rotation) for seed in range(SEEDS)]
    Path(sys.argv[1]).write_bytes(lzma.compress(msgpack.packb(histories)))
