"""What a listener of oslo.messaging gets from a real RabbitMQ."""

import asyncio
import json
import re
import signal
import subprocess
from contextlib import ExitStack
from functools import partial
from itertools import groupby
from urllib.error import HTTPError

import pytest

from chaos.cluster.ports import Reservation
from chaos.cluster.processes import wait_until
from ops.dev import glance, setup
from ops.dev.rabbitmq import RabbitMq
from raftreg.service.settings import to_toml
from tests.harness.gateway import FORMATS, WAIT_S, running, until
from tests.harness.group import group
from tests.harness.rabbitmq import rabbitmq, table
from zonegw.cli.from_glance.translation import translate_config
from zonegw.notifications import broker

pytestmark = [pytest.mark.needs("glance", "rabbitmq"), pytest.mark.timeout(400)]

UPLOADED, BROKEN, IMPORTED = (f"00000000-0000-4000-8000-00000000000{number}" for number in range(3))
SPACE, SCHEMA = "metadefs/namespaces/N", {"title": "T", "type": "string", "enum": ["a"]}


@pytest.fixture(scope="module")
def rabbit(tmp_path_factory):
    with rabbitmq(tmp_path_factory.mktemp("rabbitmq")) as server:
        yield server


def use(ask):
    image = f"images/{UPLOADED}"
    for request in (
        ("POST", "images", {"id": UPLOADED, "name": "größe", "tags": ["t"], "os_distro": "debian", **FORMATS}),
        ("PUT", f"{image}/file", b"data" * 1000),
        ("GET", f"{image}/file"),
        ("POST", f"{image}/members", {"member": "other"}),
        ("PUT", f"{image}/members/other", {"status": "accepted"}),
        ("DELETE", f"{image}/members/other"),
        ("PATCH", image, [{"op": "replace", "path": "/visibility", "value": "public"}]),
        ("DELETE", f"{image}/tags/t"),
        ("POST", f"{image}/actions/deactivate"),
        ("POST", f"{image}/actions/reactivate"),
    ):
        ask(*request)
    ask("GET", f"{image}/file", Range="bytes=1-10")
    ask("DELETE", image)
    ask("POST", "images", {**FORMATS, "id": BROKEN, "disk_format": "qcow2"})
    with pytest.raises(HTTPError):
        ask("PUT", f"images/{BROKEN}/file", b"data" * 1000)
    ask("POST", "images", {"id": IMPORTED, **FORMATS})
    ask("PUT", f"images/{IMPORTED}/stage", b"data" * 1000)
    ask("POST", f"images/{IMPORTED}/import", {"method": {"name": "glance-direct"}})
    assert wait_until(lambda: ask("GET", f"images/{IMPORTED}/tasks")["tasks"][0]["status"] == "success", WAIT_S, 0.2)
    ask("POST", "metadefs/namespaces", {"namespace": "N", "visibility": "public", "protected": False})
    ask("PUT", SPACE, {"namespace": "N", "visibility": "public", "protected": False, "description": "d"})
    ask("POST", f"{SPACE}/resource_types", {"name": "R", "prefix": "r_"})
    ask("DELETE", f"{SPACE}/resource_types/R")
    for part, body in {
        "objects": {"properties": {"p": SCHEMA}, "required": ["p"]},
        "properties": SCHEMA,
        "tags": {},
    }.items():
        for name in "ab":
            ask("POST", f"{SPACE}/{part}", body | {"name": name}) if body else ask("POST", f"{SPACE}/tags/{name}")
        ask("PUT", f"{SPACE}/{part}/a", body | {"name": "c"})
        ask("DELETE", f"{SPACE}/{part}/c")
        ask("DELETE", f"{SPACE}/{part}")
    ask("DELETE", SPACE)


def by_subject(messages):
    """Without times and random IDs."""
    found = {}
    for message in messages:
        assert re.fullmatch(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(\.\d{6})?", message["timestamp"])
        event, text = (
            message["event"],
            re.sub(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", "TIME", json.dumps(message["payload"])),
        )
        payload, subject = json.loads(text), re.match("image.send|image|task|metadef", event)[0]
        if message["priority"] == "error":
            payload, subject = BROKEN in payload, "error"
        elif subject == "task":
            del payload["id"]
        elif subject == "image":
            subject = payload.get("id") or payload["image_id"]
        found.setdefault(subject, []).append((event, payload))
    return found


async def test_a_listener_gets_the_same_events_and_fields_as_from_glance(tmp_path, rabbit, cluster):
    def use_glance():
        settings = {"oslo_messaging_notifications": {"driver": "messagingv2", "transport_url": rabbit.url()}}
        with glance.glance(tmp_path, stores={"fra": ("file", {})}, settings=settings) as server:
            use(partial(server.ask, token="root:admin:admin,member,reader"))

    def is_complete(publisher):
        heard = {(one["event"], one["priority"]) for one in rabbit.heard(publisher)}
        return heard >= {("metadef_namespace.delete", "info"), ("image.upload", "error")}

    await asyncio.to_thread(use_glance)
    # Glance has made an exchange and queues that are not durable.
    more = table(tmp_path, rabbit.url(), 'publisher_id = "fra"\ndurable = true')
    async with running(tmp_path / "fra", registry=cluster, more=more) as zone:
        await zone.drained()
        await asyncio.to_thread(use, partial(glance.ask, zone.url, zone.tokens["root"]))
        await until(lambda: is_complete("fra") and is_complete("image.localhost"), "the last events")
    ours, theirs = by_subject(rabbit.heard("fra")), by_subject(rabbit.heard("image.localhost"))
    # The differences that the guide names.
    for _, payload in theirs[IMPORTED]:
        payload["properties"] = {name: to for name, to in payload["properties"].items() if "os_glance" not in name}
    theirs[IMPORTED] = [event for event, _ in groupby(theirs[IMPORTED])]
    theirs[BROKEN][-1][1]["checksum"] = None
    assert ours == theirs


async def test_quorum_queues_of_several_topics_get_events_over_tls_also_after_their_removal(tmp_path, rabbit):
    lines = f'exchange = "other"\ntopics = ["x", "y"]\nquorum = true\nca_file = "{rabbit.ca_file}"'
    async with running(tmp_path, more=table(tmp_path, rabbit.url(rabbit.tls_port), lines)) as zone:
        rules = zone.gateway.config.notifications
        for _ in range(2):
            image = await zone.create()
            await until(lambda: not zone.gateway.status.document()["notifications_waiting"], "the confirmation")
            async with broker.connected(broker.addresses(rules)[0], rules) as link:
                for queue in ("x.info", "y.info"):
                    await link._channel.queue_declare(queue, durable=True, arguments={"x-queue-type": "quorum"})
                    assert image["id"] in (await link._channel.basic_get(queue)).body.decode()
                    await link._channel.queue_delete(queue)
    async with running(tmp_path, more=table(tmp_path, rabbit.url(rabbit.tls_port), "tls = true")) as zone:
        await until(
            lambda: "certificate" in str(zone.gateway.notifications.notifier.publisher.problem.text),
            "an unknown authority",
        )


LISTENER = """
import os, sys, oslo_messaging
from oslo_config import cfg

class Endpoint:
    def info(self, context, publisher, event, payload, metadata):
        print(payload["id"], flush=True)
        os._exit(0)

cfg.CONF(["--config-file", sys.argv[1]], default_config_dirs=[])
transport = oslo_messaging.get_notification_transport(cfg.CONF)
targets = [oslo_messaging.Target(exchange=sys.argv[2], topic=sys.argv[2])]
server = oslo_messaging.get_notification_listener(transport, targets, [Endpoint()], executor="threading")
server.start()
server.wait()
"""


@pytest.mark.parametrize("way", ["translated", "pasted"])
async def test_a_listener_with_glances_options_can_use_the_queue(way, tmp_path, rabbit):
    limits = "&".join(f"rabbit_quorum_{name}=5" for name in ("delivery_limit", "max_memory_length", "max_memory_bytes"))
    url = f"{rabbit.url(rabbit.tls_port)}?ssl=1&ssl_ca_file={rabbit.ca_file}&rabbit_quorum_queue=true&{limits}"
    (conf := tmp_path / "glance-api.conf").write_text(
        f"[DEFAULT]\ncontrol_exchange = {way}\n[oslo_messaging_notifications]\ndriver = messagingv2\n"
        f"topics = {way}\ntransport_url = {url}\n[oslo_messaging_rabbit]\nrabbit_quorum_delivery_limit = 9\n"
    )
    more = table(tmp_path, url, f'exchange = "{way}"\ntopics = ["{way}"]')
    if way == "translated":
        carried = translate_config([conf])
        for name, content in carried.files.items():
            (tmp_path / name).write_bytes(content)
        more = to_toml({"notifications": carried.values["notifications"]})
    async with running(tmp_path, more=more) as zone:
        image = await zone.create()
        await until(lambda: not zone.gateway.status.document()["notifications_waiting"], "the confirmation")
    command = [setup.GLANCE.command("python"), "-c", LISTENER, conf, way]
    heard = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=WAIT_S)
    assert heard.stdout.strip() == image["id"], heard.stderr


def cause(zone):
    return str(zone.gateway.status.document()["errors"].get("notifications"))


async def test_the_status_names_what_keeps_events_from_leaving(tmp_path, rabbit, request):
    request.addfinalizer((dead := Reservation()).release)
    async with running(tmp_path, more=table(tmp_path, rabbit.url(dead.port), 'topics = ["causes"]')) as zone:
        await zone.create()
        for url, words in (
            (rabbit.url(dead.port), "refused"), (rabbit.url().replace("images:", "images:x"), "Login was refused"),
            (f"{rabbit.url()}x", "virtual host"), (rabbit.url(rabbit.tls_port), "?ssl=1"),
            (f"{rabbit.url()}?ssl=1", "TLS"), ("http://host", "must have only"),
        ):  # fmt: skip
            (tmp_path / "url").write_text(url)
            await until(lambda words=words: words in cause(zone), words, partial(cause, zone))
        (tmp_path / "url").write_text(rabbit.url())
        await until(lambda: "notifications" not in zone.gateway.status.document()["errors"], "calm")


@pytest.mark.release
async def test_the_status_names_an_alarm_of_the_broker(tmp_path, monkeypatch):
    monkeypatch.setattr(broker, "CONFIRM_MAX_S", 1.0)
    with ExitStack() as stack:
        server = RabbitMq(tmp_path, stack, f"{{disk_free_limit, {1 << 60}}}")
        await asyncio.to_thread(server.start)
        async with running(tmp_path / "zone", more=table(tmp_path, f"rabbit://127.0.0.1:{server.port}")) as zone:
            await zone.create()
            await until(lambda: "lacks memory or disk space" in cause(zone), "the alarm", partial(cause, zone))


@pytest.mark.release
async def test_no_event_is_lost_when_the_broker_hangs_and_dies_and_leaders_change(tmp_path, rabbit, request):
    request.addfinalizer((dead := Reservation()).release)
    lines = 'publisher_id = "group"\ndisabled = ["image.update", "image.prepare"]'
    async with group(tmp_path, more=table(tmp_path, rabbit.url(dead.port, rabbit.port), lines)) as zone:
        expected = []

        async def work(name):
            for _ in range(10):
                image = await zone[name].create_active(b"data")
                await zone[name].data(image)
                assert await zone[name].status("DELETE", image["self"]) == 204
                expected.extend(
                    (f"image.{what}", image["id"]) for what in ("create", "upload", "activate", "send", "delete")
                )

        def heard():
            once = {one["message_id"]: one for one in rabbit.heard("group")}.values()
            return [(one["event"], one["payload"].get("id") or one["payload"]["image_id"]) for one in once]

        status = zone.gateway("c").status.document
        await work("b")
        await until(lambda: len(heard()) == len(expected), "the first events")
        rabbit.server.send(signal.SIGSTOP)
        await work("a")
        await zone.command("a", "leader", "transfer", "b")
        await work("c")
        rabbit.kill()
        await zone.crash("b")
        await zone.elect("a")
        await work("c")
        await until(lambda: "notifications" in status()["errors"] and status()["notifications_waiting"] >= 150, "news")
        await asyncio.to_thread(rabbit.start)
        await until(lambda: len(heard()) >= len(expected), "all events")
        assert sorted(heard()) == sorted(expected)
        assert [one for one in heard() if "send" not in one[0]] == [one for one in expected if "send" not in one[0]]
        await until(lambda: not (status()["notifications_waiting"] or "notifications" in status()["errors"]), "calm")
