"""The console in a real Chromium, on one cluster of real processes. Each test repairs what it breaks.

The time from a fault to its appearance on the page is printed.
"""

from __future__ import annotations

import asyncio
import json
import signal
import time
from collections.abc import Awaitable, Iterator
from typing import Any
from uuid import uuid4

import pytest
from playwright.async_api import Locator, Page, expect

from chaos.cluster.cluster import CONSOLE, Cluster
from chaos.workloads.images_api import OCTETS, PATCH, ImagesApi
from ops.dev.browser import badge, tile
from raftreg.client.client import new_key
from tests.harness.console.browser import AUDIT, BROWSER_MARKS, HOSTILE, Open, chromium, open_page

__all__ = ["chromium", "open_page"]  # fixtures

pytestmark = BROWSER_MARKS


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Zone ams has one gateway, fra three."""
    made = Cluster(tmp_path_factory.mktemp("console"), proxied=True, groups={"fra": 3})
    made.start()
    try:
        made.start_console()
        yield made
    finally:
        made.stop()


async def timed(what: str, fault: Awaitable[None], seen: Awaitable[None]) -> None:
    began = time.monotonic()
    await fault
    await seen
    print(f"{what}: on the page {time.monotonic() - began:.2f} s after the fault")


async def search(page: Page, text: str) -> Locator:
    """The names that are listed then."""
    await page.get_by_role("searchbox").fill(text)
    await page.keyboard.press("Enter")
    return page.get_by_role("rowheader")


async def create(api: ImagesApi, name: str) -> dict[str, Any]:
    fields = {"name": name, "disk_format": "raw", "container_format": "bare"}
    made: dict[str, Any] = (await api.expect(201, "POST", "/v2/images?wait=registry", json=fields)).document()
    return made


@pytest.mark.release
async def test_a_killed_leader_and_a_zone_that_is_cut_off_are_seen(cluster: Cluster, open_page: Open) -> None:
    page, ams = await open_page(cluster.consoles["registry"]), await open_page(cluster.consoles["ams"])
    await expect(page.locator("#verdict")).to_have_text("All peers and zones are healthy")
    await expect(tile(ams, "State")).to_have_text("online")
    assert "token" not in page.url

    leader = await asyncio.to_thread(cluster.wait_leader)
    others = page.get_by_role("region", name="Peers", exact=True).locator(f'.card:not([data-key="{leader}"]) .badge')
    elected = expect(others.filter(has_text="leader")).to_have_count(1)
    await timed("a new leader", asyncio.to_thread(cluster.kill, leader), elected)
    await expect(badge(page, "Peers", leader)).to_have_text("unreachable")
    await expect(tile(page, "Quorum")).to_have_text("2 of 3")

    await expect(badge(page, "Zones", "ams")).to_have_text("online")
    silent = expect(badge(page, "Zones", "ams")).to_have_text("heartbeat late")
    await timed("a zone without contact", asyncio.to_thread(cluster.isolate, "ams"), silent)
    await expect(tile(ams, "State")).to_have_text("degraded")
    async with ImagesApi(cluster.zones["ams"]) as api:
        await api.expect(201, "POST", "/v2/images", json={"name": "made offline"})
    await expect(tile(ams, "Queue")).to_have_text("1")
    await expect(ams.locator("#problems")).to_contain_text("uplink:")
    await asyncio.to_thread(cluster.reconnect, "ams")
    await expect(page.get_by_role("region", name="Latest changes")).to_contain_text("made offline")

    # Without a quorum, the last peer still shows its images.
    second = await asyncio.to_thread(cluster.wait_leader)
    await asyncio.to_thread(cluster.kill, second)
    await expect(page.locator("#verdict")).to_contain_text("The registry has no leader")
    await expect(page.get_by_role("rowheader").first).to_have_text("made offline")
    await asyncio.to_thread(cluster.start_and_wait, leader, second)
    await expect(page.locator("#verdict")).to_have_text("All peers and zones are healthy")


@pytest.mark.release
async def test_the_page_says_when_its_server_hangs_and_shows_a_group_lose_its_leader(
    cluster: Cluster, open_page: Open
) -> None:
    page = await open_page(cluster.consoles["registry"])
    await expect(page.get_by_role("region", name="Zones", exact=True)).to_contain_text("3 of 3 gateways")
    cluster.processes[CONSOLE].send(signal.SIGSTOP)
    try:
        await expect(page.locator("#gone")).to_contain_text("does not respond. What you see is from")
        await expect(page).to_have_title("(!) Not live")
    finally:
        cluster.processes[CONSOLE].send(signal.SIGCONT)
    await expect(page.locator("#gone")).to_be_empty()

    fra, leader = await open_page(cluster.consoles["fra"]), await asyncio.to_thread(cluster.groups["fra"].wait_leader)
    await expect(badge(fra, "Gateways", leader)).to_have_text("leader")
    away = expect(badge(fra, "Gateways", leader)).to_have_text("unreachable")
    await timed("a lost gateway", asyncio.to_thread(cluster.kill, leader), away)
    await expect(page.get_by_role("region", name="Zones", exact=True)).to_contain_text("2 of 3 gateways")
    await asyncio.to_thread(cluster.start_and_wait, leader)
    await asyncio.to_thread(cluster.groups["fra"].wait_healthy)


@pytest.mark.release
async def test_a_gateway_without_a_quorum_shows_its_queue_as_unknown(cluster: Cluster, open_page: Open) -> None:
    group = cluster.groups["fra"]
    last, *others = group.peers
    page = await open_page(cluster.consoles["fra"].replace(cluster.zones["fra"].url, group.url(last)))
    await expect(tile(page, "Queue")).to_have_text("0")
    for peer in others:
        await asyncio.to_thread(cluster.kill, peer)
    await expect(page.locator("#verdict")).to_contain_text("The group has no leader")
    await expect(tile(page, "Queue")).to_have_text("unknown")
    await expect(page.locator("#pulse")).to_have_text("Not current")
    await asyncio.to_thread(cluster.start_and_wait, *others)
    await asyncio.to_thread(group.wait_healthy)
    await expect(tile(page, "Queue")).to_have_text("0")


@pytest.mark.release
async def test_parked_writes_are_retried_and_discarded_by_keyboard_after_a_confirmation(
    cluster: Cluster, open_page: Open
) -> None:
    async with ImagesApi(cluster.zones["fra"]) as api, cluster.client() as registry:
        kept, dropped = await create(api, "one"), await create(api, "two")
        await asyncio.to_thread(cluster.isolate, "fra", "reset")
        for image in (kept, dropped):
            await registry.update_image(image["id"], {"name": "theirs"})
            renaming = [{"op": "replace", "path": "/name", "value": "ours"}]
            await api.expect(200, "PATCH", image["self"], json=renaming, headers=PATCH)
        await asyncio.to_thread(cluster.reconnect, "fra")
        page = await open_page(cluster.consoles["fra"], viewport={"width": 360, "height": 740})
        rows, dialog = page.locator("#parked-rows > li"), page.get_by_role("dialog")
        await expect(rows.locator(".badge")).to_have_text(["conflict"] * 2)
        await expect(rows.first).to_contain_text('This zone: "ours"Registry: "theirs"')
        assert await page.evaluate(AUDIT) == []

        async def press(*keys: str) -> None:
            for key in keys:
                await page.keyboard.press(key)

        # After "Sign out" come Retry and Discard of the first write. The focus survives what the page draws meanwhile.
        await press("Tab", "Tab", "Tab")
        discard = rows.first.get_by_role("button", name="Discard")
        await expect(discard).to_be_focused()
        await expect(page.locator("#pulse")).not_to_have_text(await page.locator("#pulse").inner_text())
        await press("Enter")
        await expect(dialog).to_contain_text("This can't be undone")
        assert await page.evaluate(AUDIT) == []
        await press("Enter")  # it is Cancel that has the focus
        await expect(discard).to_be_focused()

        await press("Shift+Tab", "Enter")
        await expect(dialog).to_contain_text('name: "theirs" is replaced by "ours"')
        await press("Tab", "Enter")
        applied = f"Retried 1 write of image {kept['id']}. The registry has applied the writes."
        await expect(page.locator("#parked-notice")).to_have_text(applied)
        await expect(rows).to_have_count(1)
        await press("Tab", "Tab", "Enter")
        await expect(dialog).to_contain_text("is dropped")
        await press("Tab", "Enter")
        await expect(page.locator("#parked-notice")).to_have_text(f"Discarded 1 write of image {dropped['id']}.")
        await expect(tile(page, "Parked")).to_have_text("0")
        await expect(tile(page, "Queue")).to_have_text("0")
        await api.expect(204, "PUT", f"{dropped['self']}/tags/drained?wait=registry")
        assert [(await registry.get_image(one["id"]))["name"] for one in (kept, dropped)] == ["ours", "theirs"]


@pytest.mark.release
async def test_a_conflict_shows_both_sides_and_each_decision_shows_its_loss_and_its_result(
    cluster: Cluster, open_page: Open
) -> None:
    async with ImagesApi(cluster.zones["fra"]) as api, cluster.client() as registry:
        renamed, deleted, taken = await create(api, "one"), await create(api, "two"), str(uuid4())
        await asyncio.to_thread(cluster.isolate, "fra", "reset")
        for image, path in ((renamed, "/name"), (renamed, "/os_distro"), (deleted, "/name")):
            change = [{"op": "add", "path": path, "value": "ours"}]
            await api.expect(200, "PATCH", image["self"], json=change, headers=PATCH)
        fields = {"id": taken, "name": "our upload", "disk_format": "raw", "container_format": "bare"}
        owner = (await api.expect(201, "POST", "/v2/images", json=fields)).document()["owner"]
        await api.expect(204, "PUT", f"/v2/images/{taken}/file", data=b"only copy", headers=OCTETS)
        await registry.update_image(renamed["id"], {"name": HOSTILE[0]})
        await registry.delete_image(deleted["id"])
        await registry.create_image(uuid=taken, attributes={"name": "their namesake", "owner": "other"})
        await asyncio.to_thread(cluster.reconnect, "fra")

        page = await open_page(cluster.consoles["fra"], viewport={"width": 360, "height": 740})
        rows, dialog, notice = (
            page.locator("#parked-rows > li"),
            page.get_by_role("dialog"),
            page.locator("#parked-notice"),
        )
        await expect(rows.locator(".badge")).to_have_text(["conflict", "image_deleted", "uuid_taken"])
        await expect(rows.first).to_contain_text(f"Registry: {json.dumps(HOSTILE[0])}")
        await expect(rows.first).to_contain_text("Its author: the certificate operator")
        await expect(rows.first).to_contain_text(f"of project {owner} in zone fra")
        await expect(rows.last).to_contain_text(f"Update our upload of project {owner}")
        await expect(rows.last).to_contain_text("This zone: 9 bytes")
        assert await page.evaluate(AUDIT) == []

        async def choose(reason: str, action: str) -> None:
            row = rows.filter(has=page.locator(".badge", has_text=reason))
            await row.get_by_role("button", name=action).click()

        await choose("conflict", "Discard")
        await expect(dialog).to_contain_text("No image data are deleted.")
        await dialog.get_by_role("button", name="Discard").click()
        await expect(notice).to_contain_text("Sent 1 later write. The registry has applied the writes.")
        assert (await registry.get_image(renamed["id"]))["properties"] == {"os_distro": "ours"}

        await choose("uuid_taken", "Discard")
        await expect(dialog).to_contain_text("The uploaded image data are deleted: 9 bytes")
        position = (await dialog.get_by_role("heading").inner_text()).split()[-1]
        shown = await asyncio.to_thread(cluster.zonegw, "fra-1", "parked", "show", position, "--json")
        await expect(dialog.get_by_role("listitem")).to_have_text(json.loads(shown)["review"]["discard"]["losses"])
        assert await page.evaluate(AUDIT) == []
        await dialog.get_by_role("button", name="Cancel").click()
        await choose("uuid_taken", "Retry")
        await expect(dialog).to_contain_text(f"tell its owner, project {owner}.")
        await dialog.get_by_role("button", name="Retry with a new UUID").click()
        await expect(notice).to_contain_text(f"project {owner}. The registry has applied the writes.")

        await asyncio.to_thread(cluster.isolate, "fra", "reset")
        await choose("image_deleted", "Retry")
        await dialog.get_by_role("button", name="Retry").click()
        await expect(notice).to_contain_text("The registry is unreachable")
        await asyncio.to_thread(cluster.reconnect, "fra")
        await expect(notice).to_contain_text("The write is parked again, as position")
        await expect(rows.locator(".badge")).to_have_text(["image_deleted"])
        assert await page.evaluate(AUDIT) == []
        await choose("image_deleted", "Discard")
        await dialog.get_by_role("button", name="Discard").click()
        await expect(tile(page, "Parked")).to_have_text("0")


async def test_a_tenant_signs_in_and_sees_its_own_images_and_nothing_of_the_gateway(
    cluster: Cluster, open_page: Open
) -> None:
    zone, word = cluster.zones["ams"], "quince"
    async with ImagesApi(zone) as api, cluster.client() as registry:
        secret = await registry.create_image(attributes={"name": f"{word} theirs", "owner": "other"})
        own = await create(api, f"{word} mine")
        await api.expect(204, "PUT", f"{own['self']}/file?wait=registry", data=b"data", headers=OCTETS)
    admin = await open_page(cluster.consoles["ams"])
    await expect(admin.get_by_role("rowheader").filter(has_text=word)).to_have_count(2)

    page = await open_page(f"{zone.url}/console")
    await page.get_by_label("Token").fill("wrong")
    await page.keyboard.press("Enter")
    await expect(page.locator("#sign-in-refusal")).to_contain_text("The token was refused")
    assert await page.evaluate(AUDIT) == []
    await page.get_by_label("Token").fill(zone.token)
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("row").filter(has_text=word).locator(".chip")).to_have_text(["ams"])
    await expect(page.get_by_role("region", name="Latest changes")).to_contain_text(f"{word} mine")
    await expect(page.locator(".tile dt")).to_have_text(["State", "Staleness"])
    await expect(page.locator("#parked")).to_be_hidden()
    for text, note in (
        (secret["uuid"], "0 found"), (word, "1 found"), (str(secret["number"]), "0 found"),
        ("owner:other", "No images"), (own["id"], "1 found"), ("theirs owner:other", "0 found"),
    ):  # fmt: skip
        await search(page, text)
        await expect(page.locator("#images-foot")).to_contain_text(note)
        assert f"{word} theirs" not in await page.content()
    await page.get_by_role("button", name="Sign out").click()
    await expect(page.get_by_label("Token")).to_be_visible()
    assert (await page.evaluate("sessionStorage.length"), word in await page.content()) == (0, False)


@pytest.mark.release
async def test_the_search_finds_an_owner_in_any_spelling_unless_an_image_has_it_as_typed(
    cluster: Cluster, open_page: Open
) -> None:
    project = uuid4()
    url = cluster.url("a")
    tls = cluster.wiring.operator_tls()
    async with cluster.client(60) as registry:
        await registry.create_image(attributes={"name": "of Keystone", "owner": project.hex})
        await registry.create_image(attributes={"name": "with dashes", "owner": str(project)})
    certificate = {"origin": url, "certPath": tls.cert, "keyPath": tls.key}
    page = await open_page(f"{url}/console/", client_certificates=[certificate], ignore_https_errors=True)
    await expect(await search(page, f"owner:{project}")).to_have_text(["with dashes"])
    await expect(await search(page, f"owner:{str(project).upper()}")).to_have_text(["of Keystone"])


@pytest.mark.release
async def test_a_peer_serves_a_browser_with_a_certificate_few_rows_at_a_time_and_names_stay_text(
    cluster: Cluster, open_page: Open
) -> None:
    owner, url, tls = f"<b>{uuid4().hex}</b>", cluster.url("a"), cluster.wiring.operator_tls()
    async with cluster.client(60) as registry:
        oldest = await registry.create_image(attributes={"name": "needle", "owner": owner})
        for names in (*[["hay"] * 105] * 10, HOSTILE):
            creates = [{"op": "create_image", "attributes": {"name": name, "owner": owner}} for name in names]
            await registry.batch([create | {"key": new_key()} for create in creates])
    certificate = {"origin": url, "certPath": tls.cert, "keyPath": tls.key}
    page = await open_page(f"{url}/console/", client_certificates=[certificate], ignore_https_errors=True)
    await expect(tile(page, "Quorum")).to_have_text("3 of 3")
    listed = await search(page, f"owner:{owner}")
    shown = [name.replace("\u202e", "\ufffd") for name in reversed(HOSTILE)]
    await expect(listed).to_have_text([*shown, *["hay"] * 5])
    for scheme, width in (("light", 1400), ("dark", 1400), ("dark", 320)):
        await page.emulate_media(color_scheme="dark" if scheme == "dark" else "light")
        await page.set_viewport_size({"width": width, "height": 800})
        assert await page.evaluate(AUDIT) == [], (scheme, width)
    await page.get_by_role("button", name=HOSTILE[0]).click()
    await expect(page.get_by_role("dialog")).to_contain_text(owner)
    assert await page.locator("main img, main script, dialog img, td b").count() == 0
    await page.keyboard.press("Escape")

    await page.get_by_role("button", name="Next page of images").click()
    await expect(listed).to_have_text(["hay"] * 10)
    await page.keyboard.press("/")
    await expect(page.get_by_role("searchbox")).to_be_focused()
    # A part of a name is looked for in 1,000 images at a time; a whole name, number or UUID is found at once.
    await search(page, f"EEDL owner:{owner}")
    await expect(page.locator("#images-foot")).to_contain_text("after reading 1,000 images")
    await expect(listed).to_have_count(0)
    await page.get_by_role("button", name="Next page of images").click()
    await expect(listed).to_have_text(["needle"])
    for text in ("needle", str(oldest["number"]), oldest["uuid"].upper()):
        await expect((await search(page, "hay")).first).to_have_text("hay")
        await expect(await search(page, text)).to_have_text(["needle"])


async def test_a_rule_shows_its_missing_copies_and_what_they_cost(cluster: Cluster, open_page: Open) -> None:
    page = await open_page(cluster.consoles["registry"], viewport={"width": 360, "height": 740})
    bars = page.get_by_role("region", name="Copies").locator(".bars > div")
    async with ImagesApi(cluster.zones["ams"]) as api, cluster.client() as registry:
        image = await create(api, "backup")
        await api.expect(204, "PUT", f"{image['self']}/tags/twice")
        await api.expect(204, "PUT", image["file"], data=b"data" * 2**16, headers=OCTETS)
        await registry.register_zone("empty", all_projects=True)
        await registry.set_rule("twice", {"tags": ["twice"], "to_zones": ["empty"]})
        await expect(badge(page, "Copies", "twice")).to_have_text("zone unreachable")
        await expect(bars).to_have_text(["Replicated0", "Missing1"])
        await registry.set_rule("twice", {"tags": ["twice"], "copies": 2})
        await expect(bars).to_contain_text(["Replicated1", "Missing0", "Copied256 KiB", "Sent"])
        assert await page.evaluate(AUDIT) == []
        await registry.set_rule("twice", None)
