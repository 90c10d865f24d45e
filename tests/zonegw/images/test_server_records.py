"""What a backup records of its server is visible only to the image's owner and to administrators."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from chaos.cluster.ports import Reservation
from raftreg.model import server_description, server_disks
from tests.harness.gateway import FORMATS, PATCH_TYPE, Zone, running, seed_block, until
from tests.harness.images_api.routes import NAMED, SENT
from tests.harness.keystone.scripted import Keystone, serving
from tests.harness.openapi_document import Document
from tests.harness.rabbitmq import table
from tests.harness.request_lines import RequestLines
from tests.harness.servers import examples
from zonegw.access import server_records
from zonegw.api.discovery import OPENAPI
from zonegw.servers.backup.deleted_servers import CHOSEN_BY
from zonegw.servers.model.details import record_properties
from zonegw.servers.model.volume_history import deletion_property

pytestmark = pytest.mark.slow

# The filter for secrets recognizes none of these.
SECRETS = {"root": "Hn73kPwe55bb", "db_login": "app/Zr29mLqs71cc", "redis_auth": "Ub64tCyd18dd", "luks": "Jm07vXnb26ff"}
OF_SERVER = examples.night(0)[0].properties | examples.properties(examples.server(metadata=SECRETS))
OF_VOLUME = examples.night(0)[1].properties | record_properties(examples.DATA)
ORDINARY = {"image_type": "backup", "server_role": "web"}
# Nova replaces only the properties that say what the image is.
INHERITED = OF_SERVER | {"image_type": "snapshot", "instance_uuid": "another"}
# Bob is no administrator, but may use every route.
OPEN_POLICY = "[policy]\n" + "".join(
    f'{action} = "@"\n' for action in ("operate_zone", "tasks_api_access", "cache_list", "fetch_image_location")
)


def leaks(text: str, record: dict[str, str]) -> list[str]:
    """Return the record's property names, long values and secrets that occur in `text`."""
    names = [name for name in record if name.startswith("server_")]
    values = [record[name] for name in names if len(record[name]) > 12 and '"' not in record[name]]
    return [part for part in (*names, *values, *SECRETS.values()) if part in text]


async def response_of(zone: Zone, method: str, path: str, **options: Any) -> str:
    async with zone.ask(method, path, allow_redirects=False, **options) as response:
        return f"{response.status} {dict(response.headers)} {await response.text(errors='replace')}"


async def shown_to_bob(zone: Zone, visibility: str, properties: dict[str, str]) -> dict[str, Any]:
    """Create an image of Alice that Bob's project can see."""
    image = await zone.create_active(b"disk", user="root", owner="demo", visibility=visibility, **ORDINARY | properties)
    if visibility == "shared":
        assert await zone.status("POST", f"{image['self']}/members", json={"member": "other"}) == 200
        accept = {"json": {"status": "accepted"}, "user": "bob"}
        assert await zone.status("PUT", f"{image['self']}/members/other", **accept) == 200
    return image


def test_every_property_that_a_backup_run_writes_is_part_of_the_record() -> None:
    constants = (value for module in (server_description, server_disks) for value in vars(module).values())
    names = {value for value in constants if isinstance(value, str) and value.startswith("server_")}
    names |= {*OF_SERVER, *OF_VOLUME, CHOSEN_BY, deletion_property(examples.ID)}
    assert [name for name in names if not server_records.is_recorded(name)] == ["instance_uuid"]


@pytest.mark.parametrize(
    ("visibility", "record"),
    [("shared", OF_SERVER), ("community", OF_VOLUME), ("public", INHERITED)],
    ids=["shared backup", "community backup of a volume", "public snapshot of a restored server"],
)
async def test_no_route_shows_the_record_to_another_project(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, visibility: str, record: dict[str, str]
) -> None:
    log = RequestLines(caplog)
    seed_block(tmp_path, 1001, 1999, more=OPEN_POLICY)
    async with running(tmp_path, more=OPEN_POLICY) as zone:
        image = await shown_to_bob(zone, visibility, record)
        showing = defaultdict(set)
        for method, template in Document(json.loads(OPENAPI.read_text())).operations():
            image_id = image["os_glance_v1_id"] if template.startswith("/v1") else image["id"]
            path = template.format_map(defaultdict(lambda: "x", NAMED, id=image_id, image=image_id))
            path += "?visibility=all" if template == "/v2/images" else ""
            # The owner comes first, so that her pages are in the cache.
            for user in ("alice", "root", "bob") if method in ("GET", "HEAD") else ("bob",):
                text = await response_of(zone, method, path, user=user, **SENT.get(f"{method} {template}", {}))
                if leaks(text, record) and not path.endswith("openapi.json"):  # it explains some properties
                    showing[user].add(f"{method} {template}")
        assert showing["bob"] == set()
        expected = {"GET /v2/images", "GET /v2/images/{id}", "HEAD /v1/images/{id}", "GET /v1/images/{id}"}
        assert showing["alice"] >= expected | {"GET /v1/images/detail"}
        assert showing["root"] >= {"GET /v2/images/{id}"}
        assert (await zone.get(image["self"])).items() >= record.items()
        seen = await zone.get(image["self"], user="bob")
        assert (seen["server_role"], "instance_uuid" in seen) == ("web", False)
        assert await zone.data(image, user="bob") == b"disk"
        assert leaks(log.text(), record) == []


async def test_filters_and_patches_reveal_nothing_of_the_record(tmp_path: Path) -> None:
    seed_block(tmp_path, 1001, 1999)
    async with running(tmp_path) as zone:
        backup, plain = [await shown_to_bob(zone, "shared", properties) for properties in (OF_SERVER, {})]
        own = await zone.create(user="bob", **FORMATS, **OF_SERVER)
        for name, value in OF_SERVER.items():
            for path, key, more in (
                ("/v2/images", name, {}),
                ("/v2/images", name, {"sort": "name:asc,size:desc"}),
                ("/v2/images", name, {"id": f"in:{backup['id']},{own['id']}"}),
                ("/v1/images", f"property-{name}", {}),
            ):
                for user, expected in (("alice", backup), ("bob", own)):
                    (found,) = (await zone.get(path, params={key: value, **more}, user=user))["images"]
                    assert found["id"] in (expected["id"], expected["os_glance_v1_id"])
            assert await zone.status("GET", "/v2/images", params={"sort_key": name}, user="bob") == 400
            for operation in ("add", "replace", "remove"):
                body = [{"op": operation, "path": f"/{name}", "value": value}]
                patch = {"json": body, "headers": {"Content-Type": PATCH_TYPE}, "user": "bob"}
                first, second = [await response_of(zone, "PATCH", image["self"], **patch) for image in (backup, plain)]
                assert re.sub("{.*}", "", first) == re.sub("{.*}", "", second)


async def test_an_image_without_a_record_keeps_such_names(zone: Zone) -> None:
    properties = {"server_name": "www.example.org", "instance_uuid": "web"}
    image = await shown_to_bob(zone, "public", properties)
    (listed,) = (await zone.get("/v2/images", params=properties, user="bob"))["images"]
    assert listed["id"] == image["id"]
    assert listed.items() >= properties.items()


async def test_nova_and_cinder_get_no_contents_to_copy(tmp_path: Path) -> None:
    keystone = Keystone()
    keystone.tokens["owner"] = ["member", "reader"]
    owner = {"user": None, "headers": {"X-Auth-Token": "owner"}}
    service = {"user": None, "headers": {"X-Auth-Token": "owner", "X-Service-Token": "own"}}
    async with serving(tmp_path, keystone) as zone:
        assert await zone.status("POST", "/v2/images", json=OF_SERVER | OF_VOLUME, **service) == 201
        (whole,) = (await zone.get("/v2/images", **owner))["images"]
        (listed,) = (await zone.get("/v2/images", **service))["images"]
        assert listed == await zone.get(whole["self"], **service)
        assert whole.keys() - listed.keys() == {name for name in OF_SERVER | OF_VOLUME if name[-1].isdigit()}


async def test_notifications_lack_the_record(tmp_path: Path) -> None:
    port = Reservation()
    async with running(tmp_path, more=table(tmp_path, f"rabbit://user:secret@{port.address}")) as zone:
        image = await zone.create_active(b"disk", **OF_SERVER)
        await zone.data(image)
        assert await zone.status("DELETE", image["self"]) == 204
        due = zone.gateway.notifications.notifier.outbox.due(zone.gateway.store.committed())
        events = [event for _, event in due]
    port.release()
    assert {event.type for event in events} >= {"image.create", "image.update", "image.delete"}
    assert leaks(repr(events), OF_SERVER) == []
    assert events[0].payload["properties"] == {"instance_uuid": examples.ID}


async def test_the_console_shows_a_parked_record_only_to_administrators(tmp_path: Path) -> None:
    async with running(tmp_path, more=OPEN_POLICY) as zone:
        image = await zone.create(**OF_SERVER)
        assert await zone.patch(image, {"op": "replace", "path": "/server_0", "value": SECRETS["root"]}) == 200
        zone.gateway.sync.sessions.replace_lost("test")
        await until(lambda: len(zone.visibly_parked()) == 2, "both writes to be parked")
        rows = (await zone.get("/zonegw/v1/parked", user="root"))["parked"]
        paths = ["/zonegw/v1/parked", *(f"/zonegw/v1/parked/{row['position']}" for row in rows)]
        for user, is_shown in (("root", True), ("bob", False)):
            text = "".join([await response_of(zone, "GET", path, user=user) for path in paths])
            assert (SECRETS["root"] in text) == is_shown
