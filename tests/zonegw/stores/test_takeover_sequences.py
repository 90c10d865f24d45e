"""Random sequences of users' changes on both sides and of an operator's commands, with a real Glance.

The comparison shares no code with the commands: it reads Glance's database and files, and the gateway's Images API.
"""

import random
from collections import Counter, defaultdict
from urllib.error import HTTPError
from uuid import UUID

import pytest

from tests.harness.seeds import SEED
from tests.zonegw.stores.both_sides import FORMATS, emptied, freeze, set_policy, sides

pytestmark = [pytest.mark.needs("glance"), pytest.mark.timeout(600)]

COLUMNS = ("name", "status", "owner", "visibility", "protected", "os_hidden", "min_ram")
COMMANDS = {
    ("import",): 5, ("export",): 2, ("export", "--delete"): 4, ("undo",): 2, ("undo", "--force"): 1, ("finish",): 2,
}  # fmt: skip


def in_glance(server):
    """The images by UUID, and the UUIDs of the deleted ones."""
    with server.database() as sql:

        def parts(columns, table, uuid):
            return sorted(
                sql.execute(f"SELECT {columns} FROM image_{table} WHERE image_id = ? AND NOT deleted", [uuid])
            )

        images = {}
        for uuid, *values in sql.execute(f"SELECT id, {', '.join(COLUMNS)} FROM images WHERE NOT deleted").fetchall():
            images[uuid] = image = dict(zip(COLUMNS, values, strict=True))
            image["tags"] = [tag for (tag,) in parts("value", "tags", uuid)]
            image["colour"] = dict(parts("name, value", "properties", uuid)).get("colour")
            image["members"] = parts("member, status", "members", uuid) if image["visibility"] == "shared" else []
            paths = [url.removeprefix("file://") for (url,) in parts("value", "locations", uuid)]
            image["data"] = [(server.files / path).read_bytes() for path in paths][:1]
        return images, {uuid for (uuid,) in sql.execute("SELECT id FROM images WHERE deleted")}


def in_zone(ask):
    images = {}
    for hidden in ("true", "false"):
        for one in ask("GET", f"images?visibility=all&limit=1000&os_hidden={hidden}")["images"]:
            path = f"images/{one['id']}"
            members = ask("GET", f"{path}/members")["members"] if one["visibility"] == "shared" else []
            try:
                data = [ask("GET", f"{path}/file")] if one["status"] != "queued" else []
            except HTTPError:
                data = ["lost"]
            images[one["id"]] = {name: one[name] for name in COLUMNS} | {
                "tags": sorted(one["tags"]), "colour": one.get("colour"), "data": data,
                "members": sorted((member["member_id"], member["status"]) for member in members),
            }  # fmt: skip
    return images


class Sequence:
    """`deleted_here` has what users have deleted at the gateway. `taken` has the states in which the zone has had each
    image of Glance, and `given` those in which Glance has had each image."""

    def __init__(self, both, seed):
        self.both, self.server, self.random = both, both.server, random.Random(seed)
        self.deleted_here, self.succeeded = set(), Counter()
        self.taken, self.given = defaultdict(list), defaultdict(list)

    def look(self):
        (there, deleted), here = in_glance(self.server), in_zone(self.both.here)
        for states, images in ((self.given, there), (self.taken, here)):
            for uuid, image in images.items():
                states[uuid].append(image)
        return there, deleted, here

    def user(self, *, is_here):
        draw = self.random
        ask = self.both.here if is_here else self.server.ask
        listed = (ask("GET", f"images?visibility=all&os_hidden={hidden}")["images"] for hidden in ("true", "false"))
        known = sorted(image["id"] for images in listed for image in images)
        if len(known) < 2 or draw.random() < 0.2:
            known = [uuid := str(UUID(int=draw.getrandbits(128), version=4))]
            ask("POST", "images", FORMATS | {"id": uuid, "name": "new", "owner": "customer"})
            if draw.random() < 0.7:
                ask("PUT", f"images/{uuid}/file", draw.randbytes(draw.randrange(1, 5000)))
        path, word = f"images/{(uuid := draw.choice(known))}", draw.choice("abc")

        def put(name, value):
            return "PATCH", path, [{"op": "add", "path": f"/{name}", "value": value}]

        request = draw.choice([
            put("name", word), put("colour", word), put("min_ram", ord(word)), put("protected", word == "a"),
            put("os_hidden", word == "a"), put("visibility", draw.choice(["shared", "private", "community"])),
            ("PATCH", path, [{"op": "remove", "path": "/colour"}]), ("PUT", f"{path}/tags/{word}"),
            ("POST", f"{path}/members", {"member": word}), ("DELETE", f"{path}/members/{word}"),
            ("PUT", f"{path}/members/{word}", {"status": "accepted"}), ("PUT", f"{path}/file", draw.randbytes(99)),
            ("POST", f"{path}/actions/{draw.choice(['de', 're'])}activate"), ("DELETE", path), ("DELETE", path),
        ])  # fmt: skip
        print("here" if is_here else "Glance", str(request)[:150])
        try:
            ask(*request)
        except HTTPError as refused:
            if refused.code not in (403, 404, 409):
                raise
        else:
            self.deleted_here |= {uuid} if is_here and request == ("DELETE", path) else set()

    def operator(self, *words):
        """Run a command, and compare the sides after it. Returns the IDs of its problems."""
        _, _, before = self.look()
        status, report = self.both.attempt(*words, "--yes")
        print(*words, status, report)
        there, deleted, here = self.look()
        self.deleted_here -= here.keys()
        assert all(image["data"] != ["lost"] or uuid in deleted for uuid, image in here.items())
        if words[0] == "import":
            wrong = {uuid for uuid in there if here.get(uuid) != there[uuid]} | (deleted & here.keys())
        elif words[0] == "export":
            wrong = {uuid for uuid in here if there.get(uuid) != here[uuid]} | (self.deleted_here & there.keys())
        elif words[0] == "finish":
            wrong = {uuid for uuid in there if there[uuid] not in self.taken[uuid] and uuid not in self.deleted_here}
            wrong |= (deleted & here.keys()) | {uuid for uuid in before if here.get(uuid) != before[uuid]}
        else:
            left = (uuid for uuid in before.keys() - here.keys() if uuid not in deleted)
            wrong = {uuid for uuid in left if "--force" not in words and before[uuid] not in self.given[uuid]}
            self.deleted_here &= set() if "--force" in words else self.deleted_here
        problems = {one["id"] for one in report["problems"]} - {"stopped"}
        if "--image" not in words:
            assert status or not wrong, {uuid: (there.get(uuid), here.get(uuid)) for uuid in wrong}
            self.succeeded[words[0]] += status == 0
        if words in (("import",), ("export",), ("export", "--delete")):
            assert wrong <= problems
        return problems

    def take_glances_version(self):
        """By the remedies that the problems name."""
        for uuid in sorted(self.operator("import")):
            assert not self.operator("import", "--image", uuid, "--replace")
        assert not self.operator("import")

    def run(self, commands):
        for _ in range(commands):
            for _ in range(self.random.randrange(4)):
                self.user(is_here=self.random.random() < 0.5)
            [words] = self.random.choices(list(COMMANDS), list(COMMANDS.values()))
            if words == ("finish",):  # the real one comes last: Glance is stopped after it
                freeze(self.server)
                self.operator("finish", "--dry-run")
                set_policy(self.server)
            elif self.operator(*words) and self.random.random() < 0.5:
                self.take_glances_version()
        self.take_glances_version()
        # While users work on one side at a time, there is nothing to decide.
        for _ in range(8):
            self.user(is_here=True)
        assert not self.operator("export", "--delete")
        assert not self.operator("undo")
        for _ in range(12):
            self.user(is_here=False)
        assert not self.operator("import")
        assert self.operator("finish") == {"freeze"}
        freeze(self.server)
        assert not self.operator("finish")


def draw(server, directory, monkeypatch, seed, commands, stores=None):
    print(f"repeat it with SEED={SEED}")
    with sides(directory, emptied(server), monkeypatch, stores) as both:
        sequence = Sequence(both, seed)
        sequence.run(commands)
    assert all(sequence.succeeded[verb] for verb in ("import", "export", "undo", "finish")), sequence.succeeded


def test_after_a_command_that_succeeds_nothing_differs(shared_glance, tmp_path, monkeypatch):
    draw(shared_glance, tmp_path, monkeypatch, SEED, 6)


@pytest.mark.release
@pytest.mark.parametrize("number", range(1, 9))
def test_nothing_differs_in_longer_sequences_nor_without_glances_store(shared_glance, tmp_path, monkeypatch, number):
    draw(shared_glance, tmp_path, monkeypatch, f"{SEED}.{number}", 25, "" if number % 4 == 0 else None)
