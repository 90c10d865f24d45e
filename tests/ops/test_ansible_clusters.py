"""No plan of raftreg.cloud.deploy leads to a second cluster. SEED=number begins at another seed.

The plans and the members' decisions are the product's. The machines are a model; the soak has real ones.
"""

import random
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from ops.ansible.plugins.plugin_utils import clusters
from ops.ansible.plugins.plugin_utils.errors import Refused
from ops.ansible.plugins.plugin_utils.membership import Member, Voters, plan_registry
from ops.ansible.plugins.plugin_utils.registry import Registry
from ops.ansible.plugins.plugin_utils.rendering import as_toml
from raftreg.raft.founding import Bootstrap, Empty, decide
from raftreg.storage.program import REGISTRY
from tests.harness.seeds import SEED

pytestmark = pytest.mark.slow

HOSTS = "abcde"


@dataclass
class Service:
    """`listed` is the list in its configuration, `cluster` the number of the one that its disk belongs to."""

    listed: tuple = ()
    runs: bool = False
    cluster: int = 0
    has_permit: bool = False
    has_database: bool = False


@dataclass
class Cluster:
    """The registry or the group. The operator has asked for `allowed` bootstraps, the first one included."""

    inventory: list
    services: dict = field(default_factory=lambda: {host: Service() for host in HOSTS})
    voters: set = field(default_factory=set)
    bootstraps: int = 0
    allowed: int = 1

    def serving(self):
        return {host for host, service in self.services.items() if service.runs and service.cluster}

    def has_leader(self):
        return 2 * len(self.serving() & self.voters) > len(self.voters)

    def settle(self, needs_permit):
        for host, service in [*self.services.items()] * 2:
            service.has_database |= service.runs
            if service.runs and not service.cluster:
                self.decide(host, service, needs_permit)
            service.has_permit &= not (service.runs and service.cluster)
        assert self.bootstraps <= self.allowed, "a second cluster"
        assert len({service.cluster for service in self.services.values()} - {0}) <= 1, "a second cluster"

    def decide(self, host, service, needs_permit):
        others = {name: self.services[name] for name in service.listed if name != host}
        if serving := self.serving() & others.keys():
            service.cluster = others[min(serving)].cluster
            return
        answers = {name: Empty(name, other.listed, name) if other.runs else "silent" for name, other in others.items()}
        has_permit = service.has_permit or not needs_permit
        if isinstance(decide(host, Empty(host, service.listed, host), answers, REGISTRY, has_permit), Bootstrap):
            self.bootstraps += 1
            service.cluster, self.voters = self.bootstraps, set(service.listed)


class Cloud:
    def __init__(self, secrets, dice, needs_permit=True):
        self.secrets, self.dice, self.needs_permit, self.seen = secrets, dice, needs_permit, Counter()
        self.registry, self.group = self.both = Cluster([*"abc"]), Cluster([*"abc"])
        for directory in ("registry/peer", "zones/ams/group"):
            (secrets / directory).mkdir(parents=True)

    def live(self, steps=30):
        for _ in range(steps):
            step = self.dice.choice([self.play] * 4 + [self.lose_disks, self.edit, self.stop_or_start])
            step(self.dice.choice(self.both))
            self.settle()

    def settle(self):
        for cluster in self.both:
            cluster.settle(self.needs_permit)

    def some(self):
        return self.dice.sample(HOSTS, self.dice.randint(1, 5))

    def lose_disks(self, cluster):
        """With the whole machine, or so that systemd starts the service again."""
        for host in self.some():
            old = cluster.services[host]
            cluster.services[host] = self.dice.choice([Service(), Service(old.listed, old.runs)])

    def stop_or_start(self, cluster):
        for service in map(cluster.services.get, self.some()):
            service.runs = bool(service.listed) and not service.runs

    def edit(self, cluster):
        sizes = (1, 3, 3, 3, 5) if cluster is self.registry else (1, 2, 3, 4)
        other = self.dice.sample(HOSTS, self.dice.choice(sizes))
        cluster.inventory = sorted(self.dice.choice([other, cluster.voters or other]))

    def inspected(self, host):
        peer, gateway = (cluster.services[host] for cluster in self.both)
        files = {
            f"raftreg/{host}/store/data.mdb": peer.cluster,
            f"raftreg/{host}/bootstrap": peer.has_permit,
            "zonegw/store/data.mdb": gateway.has_database,
            "zonegw/replica/store/data.mdb": gateway.cluster,
            "zonegw/bootstrap": gateway.has_permit,
        }
        return {"group": "".join(gateway.listed)} | {f"/var/lib/{file}": "" for file in files if files[file]}

    def asked(self):
        if self.dice.random() < 0.15:  # the control machine is partitioned
            return Registry()
        if not self.registry.has_leader():
            return Registry(frozenset(self.registry.serving()))
        zones = {"ams": {"live": self.group.has_leader(), "gateways": self.group.voters}}
        return Registry(frozenset(self.registry.serving()), {name: name for name in self.registry.voters}, zones=zones)

    def play(self, cluster):
        limit, given = self.dice.choice([HOSTS, self.some()]), {}
        if self.dice.random() < 0.15:
            given = {"bootstrap_registry": True} if cluster is self.registry else {"bootstrap_zones": "ams"}
            # The variable states that the unlisted machines are lost for good. The listed ones are the plan's concern.
            cluster.services |= {host: Service() for host in HOSTS if host not in cluster.inventory}
        peers, gateways = (
            [
                clusters.Machine(host, host, host, self.inspected(host) if host in limit else {})
                for host in kind.inventory
            ]
            for kind in self.both
        )
        try:
            plan = clusters.plan(self.secrets, peers, {"ams": gateways}, self.asked(), given)
        except Refused:
            self.seen["refused"] += 1
            return
        if given:
            cluster.allowed = cluster.bootstraps + 1
        self.seen.update(["accepted", *given, *(name for name, value in plan["voters"].items() if value)])
        for _ in self.tasks(plan, limit):
            self.settle()
            if self.dice.random() < 0.03:  # interrupted
                return

    def tasks(self, plan, limit):
        """Those of deploy.yml, in their order."""
        beginning = [(self.both[item["unit"] == "zonegw"].services[item["host"]], item) for item in plan["beginning"]]
        for service, _ in beginning:
            service.runs = False
        yield
        registry, voters = self.registry, plan["voters"]
        for host in voters["joining"]:
            registry.services[host] = Service(tuple(registry.inventory), True, registry.bootstraps)
            registry.voters.add(host)
            yield
        for host in voters["leaving"]:
            registry.voters.remove(host)
            registry.services[host].runs = False
        record = {"raft": {"peers": {host: host for host in registry.inventory}}}
        (self.secrets / "registry/peer/raftreg.toml").write_text(as_toml(record))
        in_run = [(kind.services[host], kind) for kind in self.both for host in kind.inventory if host in limit]
        for service, kind in in_run:
            service.listed = service.listed if service.runs else tuple(kind.inventory)
        if voters["is_lost"]:
            return
        for file, content in plan["records"].items():
            yield
            Path(file).write_text(content)
        for service, item in sorted(beginning, key=lambda pair: pair[1]["is_permitted"]):
            yield
            service.has_permit = item["is_permitted"]
        for service, kind in in_run:
            yield
            service.runs, service.listed = True, tuple(kind.inventory)
        yield
        if self.group.has_leader() and set(limit) & self.group.serving() & set(self.group.inventory):
            (self.secrets / "zones/ams/machines").write_text(" ".join(self.group.inventory))


def lives(directory, count, **options):
    seen = Counter()
    for seed in range(SEED, SEED + count):
        print(f"SEED={seed}")
        cloud = Cloud(directory / str(seed), random.Random(seed), **options)
        cloud.live()
        seen += cloud.seen + Counter(again=sum(cluster.bootstraps > 1 for cluster in cloud.both))
    return seen


@pytest.mark.release
@pytest.mark.parametrize("count", [300, pytest.param(3000, marks=[pytest.mark.exhaustive, pytest.mark.timeout(900)])])
def test_no_lost_disk_limit_or_edit_leads_to_a_second_cluster(tmp_path, count):
    drawn = {"refused", "is_lost", "joining", "leaving", "bootstrap_registry", "bootstrap_zones", "again"}
    assert lives(tmp_path, count).keys() >= drawn


def test_the_model_finds_a_second_cluster_if_members_need_no_permit(tmp_path):
    with pytest.raises(AssertionError, match="a second cluster"):
        lives(tmp_path, 300, needs_permit=False)


def test_the_model_finds_a_second_cluster_if_the_plan_ignores_its_records(tmp_path, monkeypatch):
    monkeypatch.setattr(clusters, "has_started", lambda _secrets: False)
    with pytest.raises(AssertionError, match="a second cluster"):
        lives(tmp_path, 300)


def changed(listed, running="abc", learners=""):
    """`listed` has words such as d4: the peer d at the address 4, which has data if its name is in capitals."""
    recorded = {"a": "1", "b": "2", "c": "3"}
    peers = [Member(name.lower(), address, True, name.isupper()) for name, address in listed.split()]
    members = recorded | dict.fromkeys(learners, "4")
    return plan_registry(peers, recorded, Registry(frozenset(running), members, frozenset(learners)))


def test_a_new_peer_votes_before_the_old_one_leaves_unless_it_needs_its_name_or_address():
    assert changed("A1 B2 c3", "ab") == Voters()
    assert changed("A1 B2 d4") == changed("A1 B2 D4", learners="d") == Voters(joining=["d"], leaving=["c"])
    assert changed("A1 B2 C3", learners="d") == Voters(leaving=["d"])
    assert changed("A1 B2 d3", "ab") == Voters(displaced=["c"], joining=["d"])
    assert changed("A1 B2 c4", "ab") == Voters(displaced=["c"], joining=["c"])
    assert changed("A1 B2 C3 d4 e5") == Voters(joining=["d", "e"])


@pytest.mark.parametrize(
    ("listed", "running", "message"),
    [
        ("A1", "abc", "removes only one"),
        ("A1 d4 e5", "abc", "removes only one"),
        ("A1 B2 d4", "ac", "b does not respond"),
        ("A1 B2 d3", "abc", "c runs at 3"),
        ("A1 B2 c4", "abc", "c runs at 3"),
        ("A1 B2 C4", "ab", "raftreg peer move"),
    ],
)
def test_an_edit_that_endangers_the_registry_is_refused(listed, running, message):
    with pytest.raises(Refused, match=message):
        changed(listed, running)
