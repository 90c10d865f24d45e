"""Which events wait for a broker that is down."""

import pytest

from chaos.cluster.ports import Reservation
from tests.harness.gateway import running, until
from tests.harness.images_api.locations import adopted
from tests.harness.rabbitmq import table
from zonegw.access.identity import Identity
from zonegw.blobs.data import Data
from zonegw.config.notifications import NotificationRules
from zonegw.errors import ConfigError, OutcomeUnknown
from zonegw.images.writes import Request
from zonegw.notifications import broker, outbox

pytestmark = pytest.mark.slow


@pytest.fixture
def down(tmp_path):
    port = Reservation()
    yield table(tmp_path, f"rabbit://user:secret@{port.address}")
    port.release()


def due(zone):
    return [event.type for _, event in zone.gateway.notifications.notifier.outbox.due(zone.gateway.store.committed())]


async def test_without_notifications_nothing_is_stored_or_run_for_them(zone):
    await zone.data(await zone.create_active(b"data"))
    assert not list(zone.gateway.store.read().scan("meta", b"outbox", b"outboy"))
    assert "publisher" not in zone.gateway.workers()


async def test_an_adopted_snapshot_is_announced_like_an_upload(tmp_path, down):
    async with running(tmp_path, more=down) as zone:
        await adopted(zone, is_borrowed=False)
        assert due(zone) == ["image.create", "image.upload", "image.activate", "image.update"]


async def test_events_outlast_a_restart_and_a_full_outbox_keeps_room_for_deletes(tmp_path, down, monkeypatch):
    monkeypatch.setattr(outbox, "OUTBOX_MAX_BYTES", 4000)
    async with running(tmp_path, more=down + 'disabled = ["image.prepare", "image.update"]') as zone:
        image = await zone.create_active(b"data")
        for _ in range(12):
            await zone.data(image)
    async with running(tmp_path, more=down) as zone:
        assert await zone.status("DELETE", image["self"]) == 204
        await until(
            lambda: "accepts no" in zone.gateway.notifications.notifier.publisher.problem.text, "a failed attempt"
        )
        status = zone.gateway.status.document()
        sends = ["image.send"] * (12 - status["notifications_dropped"])
        assert due(zone) == ["image.create", "image.upload", "image.activate", *sends, "image.delete"]
        assert status["notifications_waiting"] == len(due(zone))
        assert "dropped" in status["errors"]["notifications"]
        assert "unsent notifications" in status["errors"]["limits"]
        assert "secret" not in str(status)


async def test_only_the_acting_zone_tells_and_a_refused_write_is_kept_back_or_corrected(tmp_path, cluster, down):
    async with (
        running(tmp_path / "fra", registry=cluster, more=down) as fra,
        running(tmp_path / "ams", registry=cluster, more=down, zone="ams") as ams,
    ):
        await fra.drained()
        await ams.drained()
        own, other = await fra.create(), await ams.create()
        await fra.seen(other)
        await ams.seen(own)
        await fra.drained()
        await ams.drained()
        fra.gateway.background.cancel("feed")
        for image in (own, other):
            assert await ams.patch(image, {"op": "replace", "path": "/protected", "value": True}) == 200
        await ams.drained()
        assert not fra.known(other)["protected"]
        assert await fra.status("DELETE", other["self"]) == 403
        assert await fra.status("DELETE", own["self"]) == 204
        await until(fra.parked, "the refusal")
        await fra.gateway.store.durable()
        assert due(fra) == ["image.create", "image.delete", "image.create"]
        assert due(ams) == ["image.create", "image.update", "image.update"]


async def test_an_event_waits_a_while_for_the_answer_that_its_client_waits_for(tmp_path, down, monkeypatch):
    monkeypatch.setattr(outbox, "HOLD_US", 10**10)
    async with running(tmp_path, more=down) as zone:
        with pytest.raises(OutcomeUnknown):
            await zone.gateway.images.create(
                Request(Identity("u", "p", frozenset({"admin"})), wait_s=0), None, {}, {}, []
            )
        assert due(zone) == []
        monkeypatch.setattr(outbox, "HOLD_US", 0)
        assert due(zone) == ["image.create"]


async def test_events_have_the_project_ids_of_the_zone_s_keystone(tmp_path, down):
    async with running(tmp_path, more=down + '[auth.projects]\ndemo = "global"') as zone:
        assert zone.known(await zone.create())["owner"] == "global"
        [(_, event)] = zone.gateway.notifications.notifier.outbox.due(zone.gateway.store.committed())
        assert event.payload["owner"] == "demo"


async def test_a_download_from_a_store_without_files_is_reported_too(tmp_path, down, monkeypatch):
    monkeypatch.setattr(Data, "in_file", lambda file, size: Data(size, file.read))
    async with running(tmp_path, more=down) as zone:
        await zone.data(await zone.create_active(b"data"), headers={"Range": "bytes=1-"})
        await until(lambda: "image.send" in due(zone), "the report")
        *_, (_, event) = zone.gateway.notifications.notifier.outbox.due(zone.gateway.store.committed())
        assert event.payload["bytes_sent"] == 3


def parsed(directory, text):
    (directory / "url").write_text(text)
    urls = broker.addresses(NotificationRules(directory / "url"))
    return [(url.scheme, url.user, url.password, url.host, url.port, url.path) for url in urls]


def test_a_transport_url_means_what_it_does_in_oslo(tmp_path):
    assert parsed(tmp_path, "rabbit://a:b@c#:@one,d:%2541@[::1]:7//\r\n") == [
        ("amqp", "a", "b@c#:", "one", 5672, "//"), ("amqp", "d", "%41", "::1", 7, "//"),
    ]  # fmt: skip
    assert parsed(tmp_path, "rabbit://one/cloud?ssl=1") == [("amqps", None, None, "one", 5671, "/cloud")]


def test_options_in_the_url_set_only_keys_that_have_their_default(tmp_path):
    (url := tmp_path / "url").write_text(f"rabbit://one/?ssl=0&ssl_ca_file={url}&rabbit_quorum_delivery_limit=5")
    rules = NotificationRules(url)
    assert broker._with_options(rules) == NotificationRules(url, quorum_delivery_limit=5)
    rules = NotificationRules(url, ca_file=tmp_path, quorum_delivery_limit=2)
    assert (broker._with_options(rules), broker.addresses(rules)[0].scheme) == (rules, "amqps")
    with pytest.raises(ConfigError, match="ssl in the URL must be true or false"):
        parsed(tmp_path, "rabbit://one/?ssl=perhaps")


@pytest.mark.parametrize(
    "text",
    ["", "rabbit://", "kafka://u:secret@h", "rabbit://u:secret", "rabbit://u:1/secret@h", "rabbit://u:1,secret@h"],
)
def test_a_wrong_transport_url_is_refused_without_its_secret(tmp_path, text):
    with pytest.raises(ConfigError, match="must have only") as refused:
        parsed(tmp_path, text)
    assert "secret" not in str(refused.value)
