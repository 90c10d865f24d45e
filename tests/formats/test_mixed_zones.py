"""Image data move in both directions between a zone of this release and one of the previous release."""

import random
from functools import partial
from types import SimpleNamespace

import pytest

from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from tests.harness.copies.transfers import COPY, NOISE, received
from tests.harness.gateway import FORMATS, OCTETS, running, settings
from tests.harness.images_api.imports import DIRECT, imported, staged
from tests.harness.registry import registry, until
from tests.harness.release_gateways import PREVIOUS, release_gateway, source_or_skip
from tests.harness.stores.entries import DEDUPLICATED

pytestmark = [pytest.mark.slow, pytest.mark.needs("git")]


async def has_stores(old, image, stores):
    status, shown = await old.ask("GET", image["self"])
    return status == 200 and shown.get("stores") == stores


async def test_zones_of_both_releases_order_upload_and_pull_from_each_other(tmp_path):
    previous = source_or_skip(PREVIOUS, tmp_path / "source")
    async with registry(tmp_path, level=FEATURE_LEVEL_MIN) as cluster:
        await cluster.add_zones("ams")
        settings(tmp_path / "ams", zone="ams", registry=cluster, more=DEDUPLICATED)
        ams = SimpleNamespace(file=lambda name: tmp_path / name / "zonegw.toml")
        async with (
            running(tmp_path / "fra", registry=cluster, more=DEDUPLICATED) as new,
            release_gateway(ams, "ams", previous) as old,
        ):
            await old.until_answered("/readyz")
            await new.drained()

            # Each zone orders a copy from the other. The second copy needs only the changed chunks.
            first = await new.create_active(NOISE, instance_uuid="server")
            await until(partial(has_stores, old, first, "fra"), 30)
            await new.gateway.sync.zones.refresh()
            assert (await imported(new, first, COPY | {"stores": ["ams"]}))["stores"] == "ams,fra"
            assert await old.until_answered(first["file"]) == NOISE

            _, second = await old.ask("POST", "/v2/images", json={"instance_uuid": "server", **FORMATS})
            assert await old.ask("PUT", second["file"], OCTETS, data=b"changed" + NOISE) == (204, b"")
            await new.seen(second, status="active")
            assert (await old.ask("POST", f"{second['self']}/import", json=COPY | {"stores": ["fra"]}))[0] == 202
            await new.seen(second, stores={"ams", "fra"})
            assert await new.data(second) == b"changed" + NOISE
            assert 0 < received(new) < len(NOISE) / 10

            # Each zone uploads staged data to the other, and then downloads them from there.
            data = random.Random(2).randbytes(100_000)
            third = await imported(new, await staged(new, data), DIRECT | {"stores": ["ams"]})
            assert (third["stores"], await new.data(third)) == ("ams", data)

            _, fourth = await old.ask("POST", "/v2/images", json=FORMATS)
            assert await old.ask("PUT", f"{fourth['self']}/stage", OCTETS, data=data[::-1]) == (204, b"")
            assert (await old.ask("POST", f"{fourth['self']}/import", json=DIRECT | {"stores": ["fra"]}))[0] == 202
            await until(partial(has_stores, old, fourth, "fra"), 30)
            assert await old.until_answered(fourth["file"]) == data[::-1]
