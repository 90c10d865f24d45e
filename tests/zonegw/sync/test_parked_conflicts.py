"""An operator's decision on parked writes: both values and their authors, what is lost, and the registry's response."""

import json
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from raftreg.client.client import Client
from tests.harness.cli.in_process import raftreg, zonegw
from tests.harness.gateway import FORMATS, Zone, running, until
from tests.harness.group import group
from tests.harness.parked import operator, parking_done
from tests.harness.registry import Registry
from tests.harness.registry import until as eventually
from zonegw.cli import parked as parked_command
from zonegw.database import schema

pytestmark = pytest.mark.slow

PARKED = "/zonegw/v1/parked"
OPERATOR = "the certificate operator"
ALICE = "user alice of project demo in zone fra"
THEIR_DATA = {"status": "active", "size": 1, "checksum": "0" * 32, "os_hash_algo": "sha512", "os_hash_value": "0" * 128}
Image = dict[str, Any]
Here = Callable[[Zone, Image], Awaitable[object]]
Elsewhere = Callable[[Client, str], Awaitable[object]]


def patch(user: str = "alice", **values: object) -> Here:
    async def send(zone: Zone, image: Image) -> None:
        operations = [{"op": "add", "path": f"/{name}", "value": value} for name, value in values.items()]
        assert await zone.patch(image, *operations, user=user) == 200

    return send


def request(method: str, path: str = "", **options: Any) -> Here:
    async def send(zone: Zone, image: Image) -> None:
        assert await zone.status(method, image["self"] + path, **options) < 300

    return send


def update(values: dict[str, Any] | None = None, **more: Any) -> Elsewhere:
    return lambda client, uuid: client.update_image(uuid, values, force=True, **more)


def upload(zone: Zone, image: Image) -> Awaitable[None]:
    return zone.upload(image, b"our data")


def delete(client: Client, uuid: str) -> Awaitable[object]:
    return client.delete_image(uuid, force=True)


def upload_elsewhere(client: Client, uuid: str) -> Awaitable[object]:
    place = {"zone": "ams", "store": "default", "key": uuid4().hex, "size": 1, "md5": "0" * 32, "sha512": "0" * 128}
    return update(THEIR_DATA, add_locations=[place])(client, uuid)


RENAME = patch(name="ours")
RENAMED = update({"name": "theirs"})
DISTRO = patch(os_distro="debian")
SHARE = request("POST", "/members", json={"member": "other"})


async def conflicts(
    cluster: Registry, directory: Path, cases: dict[str, tuple[list[Here], Elsewhere | None]]
) -> dict[str, Image]:
    """Make an image for each case, and change it in the partitioned zone and at the registry. Stop the gateway."""
    async with running(directory, registry=cluster) as zone:
        await zone.drained()
        images = {name: await zone.create(name=name, **FORMATS) for name in cases}
        await zone.drained()
    async with running(directory) as zone:
        for name, (writes, _) in cases.items():
            for write in writes:
                await write(zone, images[name])
    async with cluster.client() as client:
        await client.register_zone("ams", all_projects=True)
        for name, (_, elsewhere) in cases.items():
            if elsewhere is not None:
                await elsewhere(client, images[name]["id"])
    return images


def heads(zone: Zone, image: Image) -> list[str]:
    """Return the position of the first write of each chain of the image."""
    rows = (row for row in zone.parked() if row["write"]["uuid"] == image["id"] and row["behind"] is None)
    return [str(row["write"]["position"]) for row in rows]


async def test_every_kind_of_conflict_shows_both_values_and_their_authors(cluster: Registry, tmp_path: Path) -> None:
    directory = tmp_path / "fra"
    accepted = {"other": {"status": "accepted"}}
    # What this zone does, what another client does, and the two values.
    cases: dict[str, tuple[Here, Elsewhere, str, str]] = {
        "name": (RENAME, RENAMED, '"ours"', '"theirs"'),
        "escape": (RENAME, update({"name": "a\u202eb"}), '"ours"', '"a\u202eb"'),
        "number": (patch(min_ram=7), update({"min_ram": 9, "visibility": "community"}), "7", "9"),
        "property": (DISTRO, update({"properties.os_distro": "suse"}), '"debian"', '"suse"'),
        "tags": (request("PUT", "/tags/a"), update({"tags": ["b"]}), '["a"]', '["b"]'),
        "visibility": (patch(visibility="community"), update({"visibility": "private"}), '"community"', '"private"'),
        "member": (SHARE, update(set_members=accepted), "member", "member, accepted"),
        "deleted": (RENAME, delete, '"ours"', "the image is deleted"),
        "protected": (request("DELETE"), update({"protected": True}), "deleted", "of project demo, protected"),
        "data": (upload, upload_elsewhere, "8 bytes in store default", "1 byte in store default of zone ams"),
        "data of a deleted image": (upload, delete, "8 bytes", "the image is deleted"),
    }  # fmt: skip
    images = await conflicts(cluster, directory, {name: ([case[0]], case[1]) for name, case in cases.items()})
    async with running(directory, registry=cluster) as zone:
        await zone.drained_but_parked()
        for name, (_, _, ours, theirs) in cases.items():
            (position,) = heads(zone, images[name])
            text = await zonegw(directory, "parked", "show", position)
            listed = (await zone.get(f"{PARKED}?after={int(position) - 1}", user="root"))["parked"][0]
            (change,) = listed["changes"]
            assert ours in change["ours"], name
            assert theirs in change["theirs"], name
            assert listed["author"].startswith(ALICE), name
            assert change["author"].startswith(OPERATOR), name
            for shown in (change["ours"], change["theirs"], change["author"], listed["author"]):
                assert shown.replace("\u202e", "\ufffd") in " ".join(text.split()), name
            assert "\u202e" not in text


async def test_the_author_is_that_of_the_present_value_and_is_forgotten_with_the_write(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    directory = tmp_path / "fra"
    image = (await conflicts(cluster, directory, {"image": ([RENAME], RENAMED)}))["image"]
    async with running(directory, registry=cluster) as zone:
        await zone.drained_but_parked()
        (position,) = heads(zone, image)

        async def review() -> Any:
            return await zone.get(f"{PARKED}/{position}", user="root")

        async def their_side() -> tuple[str, str]:
            change = (await review())["writes"][0]["changes"][0]
            return change["theirs"], change["author"].partition(" (at")[0]

        assert (await their_side())[1].startswith(OPERATOR)
        shown = await review()
        assert await zone.rename(image, "third", user="root") == 200
        await zone.drained_but_parked()
        await client.update_image(image["id"], {"min_ram": 1})
        value, author = await their_side()
        assert (value, author.startswith("user root"), author.endswith("in zone fra")) == ('"third"', True, True)
        with pytest.raises(RuntimeError, match="changed since they were shown"):
            await operator(zone, "POST", f"/parked/{position}/retry", digest=shown["retry"]["digest"])

        await zone.gateway.sync.dead_rows.worker().step()
        assert await their_side() == (value, author)
        await zonegw(directory, "parked", "discard", position, "--yes")
        await zone.gateway.sync.dead_rows.worker().step()
        assert list(zone.gateway.store.read().scan(schema.AUTHORS)) == []


async def test_a_discard_drops_only_what_depends_on_the_write(
    cluster: Registry, client: Client, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    directory = tmp_path / "fra"
    both = update({"name": "theirs", "min_ram": 9})
    deactivate = request("POST", "/actions/deactivate", user="root")
    accept = request("PUT", "/members/other", json={"status": "accepted"}, user="bob")
    # The zone's writes, the other client's, and how many writes are discarded, sent and left parked.
    cases: dict[str, tuple[list[Here], Elsewhere, tuple[int, int, int]]] = {
        "unrelated": ([RENAME, DISTRO, upload, SHARE, accept], RENAMED, (1, 4, 0)),
        "renamed twice": ([RENAME, DISTRO, patch(name="again")], RENAMED, (2, 1, 0)),
        "other conflict": ([RENAME, patch(min_ram=7), DISTRO, patch(min_ram=8)], both, (1, 1, 2)),
        "mixed": ([RENAME, patch(name="again", min_disk=3), patch(min_disk=4), DISTRO], RENAMED, (1, 1, 2)),
        "same property": ([patch(name="ours", os_distro="first"), DISTRO], RENAMED, (1, 1, 0)),
        "tags": ([patch(name="ours", tags=["a"]), request("PUT", "/tags/b"), DISTRO], RENAMED, (2, 1, 0)),
        "member": ([SHARE, accept, DISTRO], update(set_members={"other": {"status": "rejected"}}), (2, 1, 0)),
        "data": ([upload, deactivate, DISTRO], upload_elsewhere, (2, 1, 0)),
        "narrowed": (
            [patch("root", visibility="public"), patch(visibility="private")], update({"visibility": "community"}),
            (1, 1, 0),
        ),
        "exposed": ([patch(name="ours", visibility="private"), upload, DISTRO], RENAMED, (1, 1, 1)),
        "deleted there": ([RENAME, DISTRO], delete, (2, 0, 0)),
        "deleted here": ([RENAME, request("DELETE")], RENAMED, (1, 1, 0)),
        "used since": ([RENAME, DISTRO, request("DELETE")], RENAMED, (1, 1, 1)),
    }  # fmt: skip
    images = await conflicts(cluster, directory, {name: case[:2] for name, case in cases.items()})
    async with running(directory, registry=cluster) as zone:
        await zone.drained_but_parked()
        await client.update_image(images["used since"]["id"], {"min_ram": 1})
        refusals = {}
        caplog.set_level(logging.INFO)
        for name, (_, _, counts) in cases.items():
            (position,) = heads(zone, images[name])
            before = zone.parked()
            refusals[name] = await zonegw(directory, "parked", "discard", position, status=1)
            assert zone.parked() == before
            for loss in (await operator(zone, "GET", f"/parked/{position}"))["review"]["discard"]["losses"]:
                assert loss in refusals[name]
            text = await zonegw(directory, "parked", "discard", position, "--yes", "--json")
            done = json.loads(text[text.index("{\n") :])
            assert (done["discarded"], done["sent"], done["held"]) == counts, name
            assert len(heads(zone, images[name])) == bool(done["held"]), name

        assert "The uploaded image data are deleted: 8 bytes" in refusals["data"]
        assert "No image data are deleted" in refusals["unrelated"]
        assert "A later write deletes the image" in refusals["deleted here"]
        left = {image["uuid"]: image for image in (await client.list_images(limit=100))["images"]}
        result = {name: left.get(image["id"]) for name, image in images.items()}
        assert [name for name, image in result.items() if image is None] == ["deleted there", "deleted here"]
        for name, (writes, _, _) in cases.items():
            if DISTRO in writes and result[name] is not None:
                assert result[name]["properties"]["os_distro"] == "debian", name
            assert result[name] is None or result[name]["name"] in (name, "theirs"), name
        assert await zone.data(images["unrelated"]) == b"our data"
        assert result["unrelated"]["members"]["other"]["status"] == "accepted"
        assert (result["data"]["status"], result["data"]["size"]) == ("active", 1)
        assert (result["narrowed"]["visibility"], result["exposed"]["status"]) == ("private", "queued")

        logged = [record.fields for record in caplog.records if record.msg == "parked write discarded"]
        assert len(logged) == sum(counts[0] for _, _, counts in cases.values())
        assert (logged[0]["user"], logged[0]["dropped"]) == ("alice", 'name: "ours"')
        assert "first" not in str(logged), "the value of a property may be secret"

        # The writes that stayed parked are a chain of their own, with their data.
        for name in ("other conflict", "exposed"):
            await zonegw(directory, "parked", "retry", *heads(zone, images[name]), "--yes")
        assert (await client.get_image(images["other conflict"]["id"]))["min_ram"] == 8
        assert await zone.data(images["exposed"]) == b"our data"


async def test_a_retry_confirms_what_it_replaces_and_reports_the_decision(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    directory = tmp_path / "fra"
    cases: dict[str, tuple[list[Here], Elsewhere | None]] = {
        "image_deleted": ([RENAME, DISTRO], delete),
        "protected": ([request("DELETE")], update({"protected": True})),
        "data_already_there": ([upload], upload_elsewhere),
        "one": ([RENAME], RENAMED),
        "all": ([RENAME], RENAMED),
        "then deleted": ([RENAME, request("DELETE")], RENAMED),
        "agreed": ([RENAME], update({"name": "ours"})),
    }
    images = await conflicts(cluster, directory, cases)
    async with running(directory, registry=cluster) as zone:
        await zone.drained_but_parked()
        for code in ("image_deleted", "protected", "data_already_there"):
            text = await zonegw(directory, "parked", "retry", *heads(zone, images[code]), status=5)
            assert f"parked again, as position {heads(zone, images[code])[0]} ({code}: " in text
            text = await zonegw(directory, "parked", "retry", "--all", "--reason", code, status=5)
            assert f"still parked for {code}: 1 write" in text
        # A write whose value the registry has is no loss.
        await zonegw(directory, "parked", "discard", *heads(zone, images["agreed"]))

        text = await zonegw(directory, "parked", "retry", "--all", "--reason", "conflict", status=1)
        assert f"Image {images['then deleted']['id']}: The image is deleted with its data" in text

        for name, which in (("one", heads(zone, images["one"])), ("all", ["--all", "--reason", "conflict"])):
            text = await zonegw(directory, "parked", "retry", *which, status=1)
            assert f'name: "theirs" is replaced by "ours". Its author: {OPERATOR}' in text
            assert (await client.get_image(images[name]["id"]))["name"] == "theirs"
            assert "The registry has applied" in await zonegw(directory, "parked", "retry", *which, "--yes")
            assert (await client.get_image(images[name]["id"]))["name"] == "ours"

        await client.update_image(images["protected"]["id"], {"protected": False})
        for which in (heads(zone, images["protected"]), ["--all", "--reason", "protected"]):
            text = await zonegw(directory, "parked", "retry", *which, status=1)
            assert 'The image is deleted with its data: "protected"' in text
        await client.delete_image(images["protected"]["id"])
        assert "as obsolete" in await zonegw(directory, "parked", "retry", *heads(zone, images["protected"]))


async def test_without_the_registry_a_retry_says_so_and_no_decision_overrides_a_pending_write(
    cluster: Registry, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(parked_command._PATIENCE_S, "unreachable", 0.0)
    directory = tmp_path / "fra"
    cases: dict[str, tuple[list[Here], Elsewhere | None]] = {
        "retried": ([RENAME], None),
        "overtaken": ([RENAME, DISTRO, patch(min_ram=7)], None),
    }
    images = await conflicts(cluster, directory, cases)
    async with running(directory) as zone:
        zone.gateway.sync.sessions.replace_lost("test")
        await until(lambda: len(zone.visibly_parked()) == 4, "the parked writes")
        await parking_done(zone)
        await patch(os_distro="newer")(zone, images["overtaken"])
        (position,) = heads(zone, images["overtaken"])
        text = await zonegw(directory, "parked", "retry", position, status=1)
        assert 'os_distro: the value of a newer, pending write is replaced by "debian"' in text
        assert "the registry's values may have changed since" in text
        text = await zonegw(directory, "parked", "discard", position, "--yes")
        assert "kept and sent: 1 later write. The registry is unreachable" in text
        assert "kept and still parked: 1 later write" in text
        text = await zonegw(directory, "parked", "retry", *heads(zone, images["retried"]), status=3)
        assert "The registry is unreachable, so it has not decided yet" in text
    async with running(directory, registry=cluster) as zone:
        await zone.drained_but_parked()
    overtaken = await client.get_image(images["overtaken"]["id"])
    assert (overtaken["name"], overtaken["min_ram"], overtaken["properties"]) == (
        "overtaken",
        7,
        {"os_distro": "newer"},
    )
    assert (await client.get_image(images["retried"]["id"]))["name"] == "ours"


async def test_the_console_keeps_protected_properties_hidden(cluster: Registry, tmp_path: Path) -> None:
    directory = tmp_path / "fra"
    secret = update({"properties.x_key": "their secret"})
    image = (await conflicts(cluster, directory, {"image": ([patch(x_key="our secret")], secret)}))["image"]
    rights = "\n".join(f'{operation} = ["billing"]' for operation in ("create", "read", "update", "delete"))
    more = f'[[property_protections]]\npattern = "^x_.*"\n{rights}'
    async with running(directory, registry=cluster, more=more) as zone:
        await zone.drained_but_parked()
        (position,) = heads(zone, image)
        for path in (f"{PARKED}/{position}", PARKED):
            shown = str(await zone.get(path, user="root"))
            assert ("x_key" in shown, "secret" in shown) == (True, False)
        assert "their secret" in await zonegw(directory, "parked", "show", position)


async def test_the_registry_reports_a_zone_with_parked_writes(cluster: Registry, tmp_path: Path) -> None:
    directory = tmp_path / "fra"
    image = (await conflicts(cluster, directory, {"image": ([RENAME, DISTRO], RENAMED)}))["image"]

    async def reports(count: int) -> bool:
        return json.loads(await raftreg(cluster, "zone", "show", "fra", "--json"))["parked_writes"] == count

    async with running(directory, registry=cluster) as zone:
        await eventually(lambda: reports(2))
        assert "zone fra has 2 parked writes" in await raftreg(cluster, "zone", "show", "fra")
        assert "zone fra has 2 parked writes" in await raftreg(cluster, "status")
        assert "parked writes in fra" in await raftreg(cluster, "status", "--check", status=5)
        await zonegw(directory, "parked", "discard", *heads(zone, image), "--yes")
        await eventually(lambda: reports(0))
        assert "parked" not in await raftreg(cluster, "status", "--check", status=5)  # zone ams is unreachable


@pytest.mark.release
async def test_a_follower_of_a_group_decides_with_the_authors_that_an_earlier_leader_has_seen(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    cases: dict[str, tuple[list[Here], Elsewhere | None]] = {
        "kept": ([RENAME, DISTRO], RENAMED),
        "gone": ([RENAME], delete),
    }
    images = await conflicts(cluster, tmp_path / "fra" / "a", cases)
    async with group(tmp_path / "fra", "ab", registry=cluster) as gateways:
        first = await gateways.leader()
        second = next(name for name in "ab" if name != first)
        directory = gateways.file(first).parent

        async def knows_the_author() -> bool:
            rows = (await gateways[first].get(PARKED, user="root"))["parked"]
            return len(rows) == 3 and rows[2]["changes"][0]["author"].startswith(OPERATOR)

        async def is_online() -> bool:
            return bool((await gateways[second].get("/zonegw/v1/status"))["state"] == "online")

        await eventually(knows_the_author)
        await gateways.command(first, "leader", "transfer", second)
        await eventually(is_online)
        position, _, gone = (str(row["write"]["position"]) for row in await gateways.command(first, "parked", "list"))
        review = await gateways[first].get(f"{PARKED}/{position}", user="root")
        assert review["warning"] is None
        assert review["writes"][0]["changes"][0]["author"].startswith(OPERATOR)
        assert "The registry has applied" in await zonegw(directory, "parked", "discard", position, "--yes")
        assert (await client.get_image(images["kept"]["id"]))["properties"] == {"os_distro": "debian"}
        text = await zonegw(directory, "parked", "retry", gone, status=5)
        assert "parked again" in text
