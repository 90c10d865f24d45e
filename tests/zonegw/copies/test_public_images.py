"""A zone holds the public images (P6), and their copies cost uploads no space and owners no quota."""

import asyncio
import random

import pytest

from raftreg.model import public_images
from tests.harness.base_images import NAME, PINS, SIZE, edge_site
from tests.harness.cli.in_process import output, raftreg, retire
from tests.harness.gateway import FORMATS, OCTETS, size_of, until
from tests.harness.images_api.imports import job_is_over, start
from tests.harness.recovery_site import FILES
from zonegw.cli import main as zonegw_command
from zonegw.copies.builds import Build, ranked
from zonegw.database import usage

pytestmark = pytest.mark.slow
SMALL = FILES + f"max_bytes = {SIZE * 9 // 2}\n"


@pytest.mark.parametrize("options", [{}, {"has_group": True}, {"deduplicates": True}])
async def test_an_unused_public_image_is_a_copy_outside_the_quota_and_boots_in_a_partition(tmp_path, options):
    async with edge_site(tmp_path, **options) as edge, edge.registry.cluster.client() as client:
        others = [await edge.publish("private", visibility="private"), await edge.publish("hidden", os_hidden=True)]
        await client.set_quota("other", bytes_max=3 * SIZE)
        image = await edge.publish()
        await edge.registered(image, "fra", "ams")
        assert not any(map(edge.holds, others))
        assert (await client.project("other"))["bytes"] == 3 * SIZE
        assert usage.of(edge.ams.role.store.committed(), "other").size_bytes == 3 * SIZE
        await until(lambda: len(edge.fra.clients.known(image)["locations"]) == 2, "the home zone to see the copy")
        assert (await edge.fra.clients.get(image["self"]))["stores"] == "ams,fra"
        assert await edge.fra.clients.status("DELETE", f"/v2/stores/fra/{image['id']}", user="root") == 403
        await edge.partition()
        await edge.ams.stop()
        await edge.ams.start()
        assert await edge.boot() == image["id"]


async def test_an_existing_zone_fetches_nothing_and_says_what_it_lacks(tmp_path):
    async with edge_site(tmp_path, holds=False) as edge:
        image = await edge.publish()
        await until(lambda: edge.lacking() == {image["id"]: "not_configured"}, "the scan")
        status = await edge.ams.status()
        assert (status["public_images_lacking"], status["errors"], edge.files(image)) == (1, {}, [])
        assert NAME not in str(status)
        said = await raftreg(edge.registry.cluster, "image", "distribution", NAME, "--wait", "1m", status=5)
        assert "ams: images.hold_public is not set" in said


@pytest.mark.release
async def test_pinned_images_become_copies_without_the_link(tmp_path):
    async with edge_site(tmp_path, holds=False, store=PINS) as edge:
        image = await edge.held(await edge.publish())
        await edge.registered(image, "fra")
        await edge.fra.link.disable()
        await edge.ams.stop()
        config = edge.ams.home / "zonegw.toml"
        config.write_text(config.read_text().replace(PINS, FILES).replace("hold_public = false", "hold_public = true"))
        await edge.ams.start()
        await edge.registered(image, "fra", "ams")
        await until(lambda: len(edge.files(image)) == 1, "the cached file to go")


async def test_a_copy_beyond_the_limit_on_locations_serves_its_zone_and_is_registered_when_needed(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(public_images, "LOCATIONS_MAX", 1)
    async with edge_site(tmp_path) as edge:
        image = await edge.held(await edge.publish())
        await edge.change(image, min_ram=1)
        assert await edge.ams.clients.patch(image, {"op": "add", "path": "/a", "value": "b"}, user="root") == 200
        assert (await edge.ams.clients.get(image["self"]))["stores"] == "ams,fra"
        await edge.registered(image, "fra")
        await edge.fra.stop()
        await retire(edge.registry.cluster, "--force")
        await edge.registered(image, "ams")
        assert await edge.boot() == image["id"]
        assert await edge.ams.clients.status("DELETE", image["self"], user="root") == 204
        await until(lambda: not edge.files(image), "the data to go")


@pytest.mark.parametrize("visibility", ["public", "private"])
async def test_retiring_a_zone_turns_pinned_last_bytes_into_a_copy(tmp_path, visibility):
    async with edge_site(tmp_path, holds=False, store=PINS) as edge:
        image = await edge.publish(visibility=visibility)
        if visibility == "private":
            await edge.ams.zonegw("cache", "pin", image["id"])
        await edge.held(image)
        await edge.fra.stop()
        await retire(edge.registry.cluster, "--force")
        await edge.registered(image, "ams")
        await until(lambda: len(edge.files(image)) == 1, "the cached file to go")
        assert await edge.ams.clients.data(image, user="bob") == edge.data[image["id"]]


@pytest.mark.release
@pytest.mark.parametrize("lost", ["file", "database", "registration", "image", "removal"])
async def test_the_copy_and_its_registration_return_after_a_loss(tmp_path, lost):
    async with edge_site(tmp_path) as edge:
        await edge.fra.link.disable()
        await edge.registry.save("image")
        image = await edge.publish()
        await edge.registry.save("registration")
        await edge.heal()
        await edge.registered(image, "fra", "ams")
        (file,) = edge.files(image)
        if lost in ("registration", "image"):
            await edge.registry.restore(lost)
            await until(lambda: all(zone.role.status.cursor().startswith("3.") for zone in (edge.fra, edge.ams)), "it")
            await edge.synced()
        elif lost == "removal":
            await edge.ams.zonegw("data", "remove", image["id"])
            await until(lambda: not file.exists(), "the removal")
        else:
            await edge.ams.stop()
            if lost == "file":
                file.unlink()
            await (edge.ams.start() if lost == "file" else edge.ams.start_from(None))
        await until(lambda: edge.holds(image) and edge.files(image), "the copy")
        await edge.registered(image, "fra", "ams")
        assert len(edge.files(image)) == 1
        # It is still a prefetched one, which goes with the reason to hold it.
        await edge.change(image, visibility="private")
        await edge.registered(image, "fra")
        await until(lambda: not edge.files(image), "the data to go")


@pytest.mark.release
@pytest.mark.parametrize(
    "options",
    [
        {"store": SMALL},
        {"store": FILES + f"max_bytes = {SIZE * 5 // 2}\n"},
        {"holds": False, "store": PINS, "limits": {"data_pinned_max_bytes": SIZE, "data_cache_max_bytes": SIZE}},
    ],
)
async def test_superseded_builds_give_up_their_space_and_a_rollback_fetches_one_again(tmp_path, options):
    async with edge_site(tmp_path, **options) as edge:
        builds = [await edge.held(await edge.publish())]
        for month in range(4):
            builds.append(await edge.publish(f"{NAME} ({month})"))
            await edge.change(builds[-2], name=f"old {month}", os_hidden=month % 2 == 1)
            await edge.change(builds[-1], name=NAME)
            await edge.held(builds[-1])
        await until(lambda: not edge.files(builds[0]) and not edge.lacking(), "the first build to go")
        await edge.change(builds[-1], name="withdrawn")
        await edge.change(builds[0], name=NAME)
        await edge.held(builds[0])
        assert await edge.boot() == builds[0]["id"]


@pytest.mark.release
@pytest.mark.parametrize("options", [{}, {"has_group": True}, {"deduplicates": True}])
async def test_an_upload_gets_the_space_of_the_least_useful_copy(tmp_path, options):
    async with edge_site(tmp_path, store=SMALL, **options) as edge:
        current, old = [await edge.held(await edge.publish(name)) for name in (NAME, "old")]
        await edge.registered(old, "fra", "ams")
        await edge.change(old, os_hidden=True)
        await until(lambda: edge.ams.role.copies.prefetch.builds[old["id"]].is_superseded, "the scan")
        await edge.ams.clients.create_active(random.Random(-9).randbytes(3 * SIZE))
        assert (edge.holds(current), edge.holds(old)) == (True, False)
        await edge.ams.clients.create_active(random.Random(-8).randbytes(SIZE))
        await until(lambda: edge.lacking() == {current["id"]: "no_space"}, "the status")
        assert "public images" in edge.ams.role.status.document()["errors"]
        await edge.registered(current, "fra")


async def test_copies_that_an_upload_would_evict_don_t_count_against_the_limit_of_their_store(tmp_path):
    async with edge_site(tmp_path, store=SMALL) as edge:
        await edge.held(await edge.publish())
        assert edge.ams.role.status.document()["limits_used"]["data_store_bytes"] == 0
        await edge.ams.clients.create_active(b"x" * SIZE)
        assert edge.ams.role.status.document()["limits_used"]["data_store_bytes"] > 0


@pytest.mark.parametrize("why", ["it would not be enough", "the home zone may be lost", "it is pinned", "partitioned"])
async def test_a_copy_keeps_its_space_if(tmp_path, why):
    async with edge_site(tmp_path, store=SMALL) as edge:
        image, data = await edge.held(await edge.publish()), b"x" * SIZE * (5 if "enough" in why else 4)
        if "pinned" in why:
            assert (await edge.ams.zonegw("cache", "pin", image["id"]))["state"] == "stored"
        if why == "partitioned":
            await edge.partition()
            await edge.ams.clients.wait_degraded()
        if "lost" in why:
            await edge.fra.stop()
        path = (await edge.ams.clients.create(**FORMATS))["file"]
        assert await edge.ams.clients.status("PUT", path, data=data, headers=OCTETS | size_of(data)) == 507
        assert await edge.boot() == image["id"]
        if why == "partitioned":
            await edge.ams.zonegw("data", "remove", image["id"], "--yes")
            await until(lambda: not edge.files(image), "the removal")
            await edge.ams.clients.create_active(data)


@pytest.mark.release
async def test_the_copies_return_after_an_upload_that_was_too_large(tmp_path):
    async def endless():
        for _ in range(100):
            yield b"x" * 2 * SIZE
            await asyncio.sleep(0.01)

    async with edge_site(tmp_path, store=FILES + f"max_bytes = {120 * SIZE}\n") as edge:
        (file,) = edge.files(image := await edge.held(await edge.publish(size=40 * SIZE)))
        path = (await edge.ams.clients.create(**FORMATS))["file"]
        assert await edge.ams.clients.status("PUT", path, data=endless(), headers=OCTETS) == 507
        assert not file.exists()
        await edge.held(image)


async def test_copy_image_makes_a_prefetched_copy_permanent_within_the_quota(tmp_path):
    async with edge_site(tmp_path) as edge, edge.registry.cluster.client() as client:
        files = edge.files(image := await edge.held(await edge.publish()))
        for copies in (1, 2):
            await client.set_quota("other", bytes_max=copies * SIZE)
            assert (
                await start(edge.ams.clients, image, {"method": {"name": "copy-image"}, "stores": ["ams"]}, user="root")
                == 202
            )
            await until(lambda: job_is_over(edge.ams.clients, image), "the import")
            assert (await client.project("other"))["bytes"] == copies * SIZE
            assert (await edge.boot(), edge.files(image), edge.ams.clients.parked()) == (image["id"], files, [])
        await until(
            lambda: ["prefetched" in at for at in edge.fra.clients.known(image)["locations"]] == [False] * 2, "it"
        )
        await edge.ask("DELETE", f"/v2/stores/fra/{image['id']}")
        assert await edge.boot() == image["id"]


@pytest.mark.release
@pytest.mark.parametrize("loss", ["retired", "deleted", "corrupt"])
async def test_a_file_repairs_lost_data(tmp_path, loss):
    async with edge_site(tmp_path) as edge:
        if loss == "retired":
            await edge.fra.link.disable()
            image = await edge.publish()
            await edge.fra.stop()
            await retire(edge.registry.cluster, "--force")
            said = await raftreg(edge.registry.cluster, "image", "distribution", "--wait", "5m", status=5)
            assert "its data are lost" in said
        else:
            (stored,) = edge.files(image := await edge.held(await edge.publish()))
            await edge.partition()
            await edge.ams.clients.wait_degraded()
            stored.unlink() if loss == "deleted" else stored.write_bytes(b"x" * SIZE)
            assert await edge.ams.clients.status("GET", image["file"]) == 503
            await until(edge.lacking, "the status")
        (tmp_path / "build").write_bytes(edge.data[image["id"]])
        seeded = await edge.ams.zonegw("cache", "pin", image["id"], "--file", tmp_path / "build")
        assert (seeded["taken"], seeded["pinned"], await edge.boot()) == (True, "operator", image["id"])


@pytest.mark.release
@pytest.mark.parametrize("options", [{}, {"holds": False}, {"has_group": True}])
async def test_a_partitioned_zone_takes_an_image_from_a_file_with_its_hash(tmp_path, options):
    async with edge_site(tmp_path, **options) as edge:
        await edge.fra.link.disable()
        image, file = await edge.publish(), tmp_path / "build"
        await edge.partition()
        settings = edge.ams.directory / ("c" if "has_group" in options else "a") / "zonegw.toml"
        command = ["cache", "pin", image["id"], "--file", file, "--config", settings]
        for data, message in (
            (b"x" * SIZE, "doesn't match the hash"),
            (b"x" * 50 * SIZE, "the file has 5000000 bytes"),
        ):
            file.write_bytes(data)
            assert message in await output(zonegw_command.main, command, 1)
        assert not edge.holds(image)
        file.write_bytes(edge.data[image["id"]])
        for _ in range(2):
            await output(zonegw_command.main, command, 0)
        assert await edge.boot() == image["id"]
        await edge.ams.uplink.enable()
        await edge.registered(image, "fra", *["ams"] * options.get("holds", True))


@pytest.mark.release
async def test_a_file_ends_a_slow_transfer(tmp_path):
    async with edge_site(tmp_path, store=FILES + "[cache]\nbandwidth_max_bytes_per_s = 65536\n") as edge:
        image, file = await edge.publish(size=200 * SIZE), tmp_path / "build"
        await until(lambda: edge.fra.link.carried_bytes > SIZE, "the transfer to begin")
        file.write_bytes(edge.data[image["id"]])
        await edge.ams.zonegw("cache", "pin", image["id"], "--file", file)
        await edge.registered(image, "fra", "ams")
        await until(lambda: not edge.ams.role.blobs.cache.files(), "the cached file to go")


def test_the_newest_build_of_each_kind_is_fetched_first_and_dated_ones_last():
    names = ["Rocky 9", "Debian 12 (20260101)", "Debian 12 (2019)", "Debian 12", "Debian 12 (20260301)"]
    builds = [
        Build(name, 1, "owner", name, (name[0],), 1, created_at, True, False, True, "fetching")
        for created_at, name in enumerate(names)
    ]
    assert [(build.name, build.is_superseded) for build in ranked(builds)] == [
        (names[place], place == 1) for place in (4, 0, 3, 2, 1)
    ]
