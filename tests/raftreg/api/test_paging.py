"""Long reads pause for other requests, and stay correct while the state changes in between."""

import pytest

from raftreg import errors
from raftreg.api import encoded_images
from raftreg.protocol import wire
from raftreg.state.encoding.image_rows import compact_row
from raftreg.state.images import listing, scans
from raftreg.state.zones import retirement
from tests.harness.cli.in_process import raftreg
from tests.harness.many_images import populate
from tests.harness.pauses import Pauses
from tests.harness.server_backups import back_up, live_zones
from tests.harness.state_life import Life, a_state, location, uuid_of

ROWS = 100
SELECTION = {"parts": [{"scope": "owner", "value": "demo"}]}


async def create_images(client, count, **fields):
    operations = [
        {"op": "create_image", "attributes": {"name": f"image {serial:03}", "owner": "demo"}, **fields}
        for serial in range(count)
    ]
    return [result["ok"]["image"] for result in await client.batch(operations)]


def count_calls(monkeypatch, module, name):
    calls = []
    function = getattr(module, name)
    monkeypatch.setattr(module, name, lambda *arguments: calls.append(arguments) or function(*arguments))
    return calls


@pytest.mark.parametrize("as_msgpack", [False, True])
def test_an_image_is_decoded_once_and_encoded_as_any_other_body(tmp_path, monkeypatch, as_msgpack):
    with a_state(tmp_path) as view:
        images = populate(Life(view))
    encoder = encoded_images.image_encoder(as_msgpack=as_msgpack)
    rows = [*map(compact_row, images)]
    expected = [wire.encode(encoded_images.unpack_image(row), as_msgpack=as_msgpack) for row in rows]
    monkeypatch.setattr(encoder, "_cached", {})
    monkeypatch.setattr(encoder, "_cached_bytes", 0)
    decoded = count_calls(monkeypatch, encoded_images, "unpack_image")
    assert [*map(encoder.encode, rows + rows)] == expected + expected
    assert len(decoded) == len(rows)


def test_the_cache_of_encoded_images_is_bounded(tmp_path, monkeypatch):
    with a_state(tmp_path) as view:
        rows = [*map(compact_row, populate(Life(view)))]
    monkeypatch.setattr(encoded_images, "_CACHED_BYTES_MAX", 1)
    encoder = encoded_images.ImageEncoder(wire.pack)
    decoded = count_calls(monkeypatch, encoded_images, "unpack_image")
    for row in rows + rows:
        encoder.encode(row)
    assert len(decoded) == 2 * len(rows)


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("GET", "images?limit=1000&sort=name:asc", None),
        ("GET", "images?limit=1000&sort=updated_at:desc&min_ram=0", None),
        ("GET", "images?limit=1000&sort=status&owner=demo", None),
        ("GET", "images?limit=1000&sort=uuid", None),
        ("GET", "bootstrap", None),
        ("GET", "bootstrap?tenant=demo", None),
        ("POST", "selection", SELECTION),
    ],
)
async def test_a_page_of_images_pauses_and_shows_one_version_of_the_state(
    cluster, client, http, monkeypatch, method, path, body
):
    async def change_all():
        await client.update_image(images[0]["number"], {"name": "last"})
        await client.update_image(images[-1]["number"], {"name": "first"})
        await client.delete_image(images[ROWS // 2]["number"])
        await create_images(client, 3)
        cluster.peers["a"].store.commit()  # ends every view

    images = await create_images(client, ROWS)
    before = (await http(method, path, body)).body
    pauses = Pauses(monkeypatch)
    pauses.meanwhile[5] = change_all
    assert (await http(method, path, body)).body == before
    assert len(before["images"]) == ROWS <= pauses.count
    assert (await http(method, path, body)).body["images"] != before["images"]


@pytest.mark.parametrize("filters", [{}, {"owner": "demo", "sort": "status"}, {"min_ram": 0}])
async def test_pages_that_end_at_the_bounds_of_a_paused_scan_add_up(client, monkeypatch, filters):
    images = await create_images(client, ROWS)
    monkeypatch.setattr(scans, "SCAN_BYTES_MAX", 10 * len(compact_row(images[0])))
    monkeypatch.setattr(listing, "_SORTED_BYTES_MAX", scans.SCAN_BYTES_MAX)
    Pauses(monkeypatch)
    pages = [await client.list_images(**filters)]
    while pages[-1]["next"] is not None:
        pages.append(await client.list_images(**filters, marker=pages[-1]["next"]))
    assert max(len(page["images"]) for page in pages) == 10
    assert sorted(image["number"] for page in pages for image in page["images"]) == [*range(1, ROWS + 1)]


async def test_each_long_read_pauses_without_changing_its_result(cluster, client, http, monkeypatch):
    await live_zones(client, "ams", "fra")
    await client.set_rule("backups", {"to_zones": ["fra"]})
    for serial in range(ROWS):
        await client.register_zone(f"edge{serial}", all_projects=True)
        await back_up(client, f"web-{serial}", "ams", owner=f"project-{serial}")
    for serial in range(10):
        await client.request("PUT", f"metadefs/OS::Test{serial}", body={"definition": {}})
    images = (await client.list_images(limit=ROWS))["images"]
    named = [{"number": image["number"], "uuid": image["uuid"]} for image in images]
    imported = [{"op": "import_image", "image": {"uuid": uuid_of(str(serial))}} for serial in range(ROWS)]
    reads = [
        ("GET", "zones?limit=1000", None, "zones"),
        ("GET", "projects", None, "projects"),
        ("GET", "metadefs", None, "metadefs"),
        ("GET", "rules/backups/missing", None, "images"),
        ("GET", "servers", None, "servers"),
        ("GET", "activity", None, "zones"),
        ("GET", "zones/ams/retirement?new_home=fra", None, "lost"),
        ("POST", "images/fates", {"images": named}, "fates"),
        ("POST", "images/by-data", {"keys": [image["locations"][0]["key"] for image in images]}, "images"),
        ("POST", "zones/ams/standings", {"copies": named}, "copies"),
        ("POST", "zones/ams/imports", {"operations": imported, "dry_run": True}, "results"),
    ]
    before = [(await http(method, path, body)).body[field] for method, path, body, field in reads]
    pauses = Pauses(monkeypatch)

    async def end_views():
        cluster.peers["a"].store.commit()

    for (method, path, body, field), rows in zip(reads, before, strict=True):
        pauses.count = 0
        pauses.meanwhile = dict.fromkeys(range(1, 20), end_views)
        paused = (await http(method, path, body)).body[field]
        assert len(paused) == len(rows) >= 10, path
        assert paused == rows or path in ("servers", "activity"), path  # these have ages
        assert pauses.count >= 3, path


async def test_a_zone_that_is_retired_during_a_pause_learns_nothing_about_its_data(cluster, client, monkeypatch):
    await live_zones(client, "ams", "fra")
    pauses = Pauses(monkeypatch)
    pauses.meanwhile[1] = lambda: client.retire_zone("fra", "ams", force=True)
    async with cluster.client("fra-1") as fra:
        with pytest.raises(errors.GatewayRetired):
            await fra.images_with_data([f"key {serial}" for serial in range(ROWS)])


@pytest.mark.parametrize("pause", range(2, 12))
async def test_servers_may_move_or_vanish_during_their_report(client, monkeypatch, pause):
    async def change_servers():
        await client.forget_servers([{"server": f"web-{serial}", "project": "demo"} for serial in (1, 2)])
        await back_up(client, "web-3", "ams", "fra")

    await live_zones(client, "ams", "fra")
    for serial in range(8):
        await back_up(client, f"web-{serial}", "ams")
    pauses = Pauses(monkeypatch)
    pauses.meanwhile[pause] = change_servers
    listed = [server["server"] for server in (await client.servers())["servers"]]
    assert not pauses.meanwhile
    assert len(listed) == len(set(listed))
    assert set(listed) >= {"web-0", "web-4", "web-5", "web-6", "web-7"}


async def test_the_preview_of_a_retirement_decodes_only_the_images_of_the_zone(client, monkeypatch):
    await live_zones(client, "ams", "fra")
    await create_images(client, 500, home_zone="ams")
    await create_images(client, 1, home_zone="fra")
    await create_images(client, 1, home_zone="ams", locations=[location("key", "fra") | {"status": "pending"}])
    decoded = count_calls(monkeypatch, retirement, "unpack_image")
    report = await client.retirement_report("fra", "ams")
    assert (report["rehomed"], report["copies_removed"], report["next"], len(decoded)) == (1, 1, None, 2)


async def test_a_rule_with_a_tag_reads_other_images_only_for_suggestions(cluster, client, monkeypatch):
    await live_zones(client, "ams", "fra")
    await client.set_rule("stable", {"tags": ["old"], "copies": 2})
    await create_images(client, ROWS)
    for tags in (["old"], ["old", "stable"], ["stable"], ["stable"]):
        await back_up(client, "web", "ams", tags=tags)
    sent = count_calls(monkeypatch, encoded_images.ImageEncoder, "encode")
    line = ("rule", "set", "stable", "--copies", 2, "--dry-run", "--json", "--tag")
    result = wire.from_json((await raftreg(cluster, *line, "stable")).encode())
    assert [result[name]["images"] for name in ("covers", "covered_before", "leaves")] == [3, 2, 1]
    assert len(sent) == 5
    assert "Did you mean --tag stable" in await raftreg(cluster, *line, "stabel")
