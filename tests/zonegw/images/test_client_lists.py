"""The lists of real clients read as many rows in a large catalogue as in a small one with the same result."""

import asyncio
import re
from collections import Counter
from hashlib import md5
from urllib.parse import parse_qsl
from uuid import UUID

import pytest

from ops.bench.client_lists import CLIENT_LISTS
from tests.harness.lists import opened
from zonegw.access.identity import Identity
from zonegw.api import v1_query
from zonegw.config.limits import Limits
from zonegw.database.local_txn import Snapshot
from zonegw.identity.static_tokens import with_implied
from zonegw.images import plans
from zonegw.images.attributes import DEFAULTS
from zonegw.images.pages import read_page
from zonegw.images.query import parse_query

# Short pages are full in both catalogues. A time slice never ends, because each new slice reads some rows again.
LIMITS = Limits(page_images_default=10, page_images_max=10, store_map_size_bytes=1 << 28)
SIZES = (300, 1500)
MEMBER = Identity("u", "project-1", with_implied(["member"]))
ADMIN = Identity("a", "ops", with_implied(["admin"]))
GIB = 1 << 30


@pytest.fixture(autouse=True)
def never_pauses(monkeypatch):
    monkeypatch.setattr("raftreg.listeners.time_slices.is_over", lambda: False)


def digits(text):
    return md5(text.encode()).hexdigest()


def backup(number):
    """Return a private image of one of three projects. Each server has seven, and newer images have higher numbers."""
    server = number // 7
    properties = {"image_type": "backup", "backup_type": "daily", "instance_uuid": f"server-{server}"}
    return DEFAULTS | {
        "number": number, "uuid": str(UUID(digits(f"image {number}"))), "version": 1, "revision": number,
        "home_zone": "fra", "owner": f"project-{server % 3}", "name": f"backup-{number:05}", "visibility": "private",
        "status": "active", "disk_format": "qcow2", "container_format": "bare", "size": GIB, "virtual_size": GIB,
        "checksum": digits(f"data {number}"), "os_hash_algo": None, "os_hash_value": None, "locations": [],
        "created_at": number * 1_000_000, "updated_at": number * 1_000_000, "tags": [], "members": {},
        "properties": properties | {"server_disk_device": f"device-{server}"}, "attribute_versions": {},
    }  # fmt: skip


# The oldest images, with the last names: a scan in the usual orders finds them last.
RARE = [
    {"visibility": "public", "tags": ["amphora"], "name": "ubuntu"},
    {"visibility": "community"},
    {"visibility": "shared"},
    {"os_hidden": True},
    {"status": "queued", "size": None},
    {"status": "deactivated"},
    {"disk_format": "aki", "size": 1},
    {"disk_format": "iso", "container_format": "ova", "size": 9 * GIB},
    {"properties": {"image_type": "snapshot"}},
    {"properties": {"image_type": "temporary"}},
    {"updated_at": 4_000_000_000_000_000},
]
FOUND = {
    "name": "ubuntu", "tag": "amphora", "uuid": backup(1)["uuid"], "owner": "project-1", "instance_uuid": "server-4",
    "device": "device-4", "since": "2090-01-01T00:00:00Z", "checksum": backup(30)["checksum"],
}  # fmt: skip
MISSING = dict.fromkeys(FOUND, "none") | {"uuid": str(UUID(int=1)), "since": "2099-01-01T00:00:00Z"}
OTHER_LISTS = (
    "/v2/images?checksum={checksum}",
    "/v2/images?name=in:{name},other",
    "/v2/images?sort=updated_at:asc&updated_at=gt:{since}",
    "/v2/images?visibility=public&created_at=gt:{since}",
    "/v2/images?instance_uuid={instance_uuid}&sort=status:asc,name:asc",
    "/v1/images?sort_key=id&name={name}",
    "/v1/images?property-instance_uuid={instance_uuid}",
    "/v1/images?changes-since={since}",
)
TEMPLATES = sorted({*(entry.query for entry in CLIENT_LISTS), *OTHER_LISTS})


@pytest.fixture(scope="module")
def catalogues(tmp_path_factory):
    with (
        opened(tmp_path_factory.mktemp("small"), LIMITS) as small,
        opened(tmp_path_factory.mktemp("large"), LIMITS) as large,
    ):
        for images, size in zip((small, large), SIZES, strict=True):
            with images.store.transaction() as txn:
                images.catalogue.advance(txn, (1, 0))
                for number in range(1, size):
                    rare = {"owner": "project-1", "name": "rare"} | RARE[number - 1] if number <= len(RARE) else {}
                    images.catalogue.put_bootstrapped(txn, backup(number) | rare)
        yield small, large


@pytest.fixture
def reads(monkeypatch):
    """Count the rows that are read, by table."""
    counts = Counter()
    get, scan = Snapshot.get, Snapshot.scan

    def counted_get(txn, table, key=b""):
        counts[table.name] += 1
        return get(txn, table, key)

    def counted_scan(txn, table, *args, **options):
        for row in scan(txn, table, *args, **options):
            counts[table.name] += 1
            yield row

    monkeypatch.setattr(Snapshot, "get", counted_get)
    monkeypatch.setattr(Snapshot, "scan", counted_scan)
    return counts


@pytest.mark.parametrize("template", TEMPLATES)
def test_a_list_costs_its_result_and_not_the_catalogue(catalogues, reads, template):
    size = 2 if "size_max" in template else 2 * GIB
    for values in (FOUND, MISSING) if re.search("{.*}", template) else (FOUND,):
        path, _, text = template.format(**values, size=size).partition("?")
        for who in (MEMBER, ADMIN):
            costs = []
            for images in catalogues:
                pairs = parse_qsl(text)
                query = v1_query.parse(pairs, who, LIMITS) if path == "/v1/images" else parse_query(pairs, LIMITS)
                reads.clear()
                page = asyncio.run(read_page(images, who, query))
                costs.append((len(page.images), reads["catalogue"], reads["listing"] + reads["numbers"]))
            small, large = costs
            found, images_read, keys_read = large
            assert found == small[0], (text, who.project)
            assert images_read <= small[1] <= 2 * found + plans.SAMPLE_KEYS_MIN, (text, who.project)
            assert keys_read <= 1.1 * small[2] < SIZES[0], (text, who.project)
