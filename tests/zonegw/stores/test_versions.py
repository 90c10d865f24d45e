"""Buckets and containers that keep deleted data, in real servers."""

import hashlib
import re
from base64 import b64encode

import pytest

from tests.harness.background import working
from tests.harness.gateway import until
from tests.harness.stores.kinds import LIMITS, SMALL, for_kinds, kind, store, store_of
from tests.harness.stores.link import Answer
from tests.harness.stores.streams import pieces, read
from zonegw.errors import DataUnavailable
from zonegw.stores.checks import StoreChecks
from zonegw.stores.connection import Request
from zonegw.stores.s3_connection import S3Connection

__all__ = ["kind", "store"]  # fixtures

OLD_VERSIONS = "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>"


async def configure(kind, setting, root, content):
    data, owner = f"<{root}>{content}</{root}>".encode(), S3Connection(kind.config(), LIMITS)
    headers = {"Content-MD5": b64encode(hashlib.md5(data).digest()).decode()}
    try:
        await owner.read_body(Request("PUT", "", headers, {setting: ""}, data=data))
    finally:
        await owner.close()


def set_versioning(kind, state):
    return configure(kind, "versioning", "VersioningConfiguration", f"<Status>{state}</Status>")


async def works(store):
    await store.check()
    await store.write("image", pieces(SMALL), len(SMALL))
    assert await read(store, "image", 0, len(SMALL)) == SMALL
    await store.delete("image")
    assert await store.size("image") is None


@for_kinds("seaweed", "rgw")
@pytest.mark.parametrize("may_ask", [True, False])
async def test_a_versioned_bucket_is_named_also_without_the_permission_to_ask(kind, store, may_ask):
    asks = re.compile(r"GET .*\?(versioning|lifecycle|object-lock)").match
    kind.link.fault = lambda line: Answer(403) if not may_ask and asks(line) else None
    assert await store.space_kept() is None
    for state, effect in (("Enabled", "keeps all data"), ("Suspended", "is suspended")):
        await set_versioning(kind, state)
        await works(store)
        assert f"versioning of bucket {kind.container} {effect if may_ask else ''}" in await store.space_kept()


@for_kinds("rgw")
async def test_a_server_that_fails_at_the_other_questions_is_reported_and_not_asked_more_often(kind, store):
    await set_versioning(kind, "Enabled")
    kind.link.fault = lambda line: Answer(500) if "?lifecycle" in line else None
    checks = StoreChecks([store], LIMITS)
    async with working(*checks.workers().values()):
        await until(lambda: checks.space_kept, "the report")
    assert "versioning" in checks.space_kept["s"]
    assert (checks.problems["s"].text, store.recheck.is_set()) == (None, False)


@for_kinds("rgw")
async def test_only_a_rule_that_expires_all_old_versions_ends_the_report(kind, store):
    await set_versioning(kind, "Enabled")
    for prefix, status, action, frees in (
        ("", "Disabled", OLD_VERSIONS, False),
        ("logs/", "Enabled", OLD_VERSIONS, False),
        ("", "Enabled", "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>", False),
        ("", "Enabled", OLD_VERSIONS, True),
    ):
        rule = f"<Rule><ID>a</ID><Filter><Prefix>{prefix}</Prefix></Filter><Status>{status}</Status>{action}</Rule>"
        await configure(kind, "lifecycle", "LifecycleConfiguration", rule)
        assert (await store.space_kept() is None) == frees, rule


@for_kinds("seaweed", "rgw")
async def test_the_retention_of_object_lock_is_named(kind):
    kind.container += "-locked"
    owner = S3Connection(kind.config(), LIMITS)
    await owner.read_body(Request("PUT", "", {"x-amz-bucket-object-lock-enabled": "true"}))
    await owner.close()
    async with store_of(kind) as store:
        assert "object lock" not in await store.space_kept()
        rule = "<Rule><DefaultRetention><Mode>GOVERNANCE</Mode><Days>1</Days></DefaultRetention></Rule>"
        await configure(
            kind, "object-lock", "ObjectLockConfiguration", f"<ObjectLockEnabled>Enabled</ObjectLockEnabled>{rule}"
        )
        await works(store)
        assert "object lock" in await store.space_kept()


@for_kinds("swift")
@pytest.mark.parametrize(
    ("suffix", "header", "values", "named"),
    [
        ("", "X-Versions-Enabled", ["true"], "keeps all data"),
        ("_segments", "X-Versions-Enabled", ["true", "false"], "is suspended"),
        ("", "X-History-Location", ["ready"], "moves deleted data to ready"),
        ("_segments", "X-Versions-Location", ["ready"], "moves overwritten data to ready"),
    ],
)
async def test_each_kind_of_versioning_in_swift_is_named(kind, store, suffix, header, values, named):
    await store.check()
    assert await store.space_kept() is None
    for value in values:
        assert (await kind.server.ask("POST", kind.container + suffix, headers={header: value}))[0] == 204
    await works(store)
    assert f"versioning of container {kind.container}{suffix} {named}" in await store.space_kept()


@for_kinds("swift", "seaweed")
async def test_a_failed_transfer_asks_for_a_check_and_missing_data_do_not(kind, store):
    await works(store)
    assert not store.recheck.is_set()
    kind.link.fault = lambda _: Answer(403)
    with pytest.raises(DataUnavailable):
        await store.write("image", pieces(SMALL), len(SMALL))
    assert store.recheck.is_set()
