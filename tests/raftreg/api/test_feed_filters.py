"""Filters of the changefeed: matching changes, images that are gone, widened filters and refusals."""

from __future__ import annotations

import asyncio
import dataclasses
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest

from raftreg import errors
from raftreg.api.changefeed import Feed
from raftreg.client.client import Client, FeedFilter
from raftreg.config import Limits
from raftreg.protocol import wire
from raftreg.protocol.feed_filter import ALL
from tests.harness.registry import Http, Registry, registry

pytestmark = pytest.mark.slow

Message = dict[str, Any]
A, B = "project-a", "project-b"


def of(*tenants: str, kinds: tuple[str, ...] = (), visibilities: tuple[str, ...] = ()) -> FeedFilter:
    return FeedFilter(frozenset(kinds), frozenset(tenants), frozenset(visibilities))


async def image(client: Client, visibility: str = "private", owner: str | None = A, **fields: Any) -> int:
    made = await client.create_image(attributes={"owner": owner, "visibility": visibility, **fields})
    return int(made["number"])


async def sent(client: Client, wanted: FeedFilter, after: str = "1.0", **more: Any) -> list[Message]:
    """All messages up to the registry's current revision, and the heartbeat with its cursor."""
    end = wire.Cursor(1, (await client.status())["revision"])
    found: list[Message] = []
    async with asyncio.timeout(20), aclosing(client.changes(after, wanted=wanted, **more)) as feed:
        message: Any
        async for message in feed:
            if message["type"] != "heartbeat":
                found.append(message)
            elif wire.parse_cursor(message["cursor"]) >= end:
                return [*found, message]
    raise AssertionError("the feed ended")


def summary(messages: list[Message]) -> list[tuple[str, int]]:
    """The messages about images, as ("create_image", "gone" or "image", number)."""
    found: list[tuple[str, int]] = []
    for message in messages:
        if message["type"] == "image":
            found.append(("image", message["image"]["number"]))
        elif message["type"] == "gone" or message.get("kind") == "image":
            found.append((message.get("op", "gone"), message["number"]))
    return found


async def test_a_tenant_is_sent_what_images_v2_would_show_to_it(client: Client) -> None:
    own = await image(client)
    public, community = await image(client, "public", B), await image(client, "community", B)
    hidden = await image(client, "public", B, os_hidden=True)
    shared, _private = await image(client, "shared", B), await image(client, "private", B)
    for project, status in ((A, "rejected"), ("another", "pending")):
        await client.update_image(shared, set_members={project: {"status": status}})
    assert summary(await sent(client, of(A))) == [
        ("create_image", own), ("create_image", public), ("create_image", community), ("create_image", hidden),
        ("update_image", shared), ("update_image", shared),
    ]  # fmt: skip
    assert summary(await sent(client, of("another")))[-1] == ("update_image", shared)
    assert [number for _, number in summary(await sent(client, of("stranger")))] == [public, community, hidden]


async def test_members_of_an_image_that_is_not_shared_do_not_see_it(client: Client) -> None:
    number = await image(client, "shared", A)
    await client.update_image(number, set_members={B: {}})
    await client.update_image(number, {"visibility": "private"})
    assert [name for name, _ in summary(await sent(client, of(B)))] == ["update_image", "gone"]


@pytest.mark.parametrize(
    ("leaving", "fields"),
    [
        ({"visibility": "private"}, {"visibility": "public"}),
        ({"owner": A}, {"owner": B, "visibility": "private"}),
        ({}, {"visibility": "shared"}),
    ],
    ids=["visibility", "owner", "member"],
)
async def test_an_image_that_leaves_a_filter_is_reported_as_gone_without_its_fields(
    client: Client, leaving: dict[str, Any], fields: dict[str, Any]
) -> None:
    number = await image(client, **{"owner": A, **fields})
    shared = fields["visibility"] == "shared"
    await client.update_image(number, {"name": "seen"}, set_members={B: {}} if shared else {})
    members = [B] if shared else []
    after = await client.update_image(number, {"name": "secret", **leaving}, remove_members=members)
    await client.update_image(number, {"name": "secret too"})
    await client.delete_image(number)
    messages = await sent(client, of(B))
    gone = messages[-2]
    assert gone == {
        "type": "gone", "cursor": f"1.{after['revision']}", "number": number, "uuid": after["uuid"],
        "version": after["version"],
    }  # fmt: skip
    assert b"secret" not in wire.to_json(messages)
    # A consumer that could see it all the time gets no `gone`.
    assert "gone" not in dict(summary(await sent(client, of(A))))


async def test_a_deletion_is_sent_only_to_consumers_that_saw_the_image(client: Client) -> None:
    number = await image(client)
    await client.delete_image(number)
    assert summary(await sent(client, of(A))) == [("create_image", number), ("delete_image", number)]
    assert (await sent(client, of(A)))[-2]["deleted"] is True
    assert summary(await sent(client, of(B))) == []


async def test_the_former_audience_of_an_image_is_not_sent(client: Client) -> None:
    number = await image(client)
    await client.update_image(number, {"visibility": "public"})
    await client.delete_image(number)
    assert all("before" not in message for message in await sent(client, ALL))


async def test_visibilities_and_tenants_must_both_match(client: Client) -> None:
    private, public = await image(client), await image(client, "public", B)
    assert summary(await sent(client, of(visibilities=("public", "shared")))) == [("create_image", public)]
    assert summary(await sent(client, of(A, visibilities=("private",)))) == [("create_image", private)]
    await client.update_image(public, {"visibility": "private"})
    assert summary(await sent(client, of(visibilities=("public",))))[-1] == ("gone", public)


async def test_filters_by_kind_and_tenants_apply_to_images_and_projects_only(client: Client) -> None:
    await image(client)
    await client.register_zone("z1", endpoint="https://z1")
    await client.set_quota(A, images_max=7)
    await client.set_quota(B, images_max=7)

    async def kinds(wanted: FeedFilter) -> list[str]:
        return [message["kind"] for message in await sent(client, wanted) if message["type"] == "change"]

    assert await kinds(of(kinds=("zone", "image"))) == ["image", "zone"]
    assert await kinds(of(kinds=("project",))) == ["project", "project"]
    assert await kinds(of(B)) == ["zone", "project"]


async def test_the_cursor_of_a_consumer_without_matches_advances(client: Client) -> None:
    for _ in range(3):
        await image(client)
    end = (await client.status())["revision"]
    assert [message["cursor"] for message in await sent(client, of(B))] == [f"1.{end}"]


async def test_filtered_consumers_share_the_encoded_changes_and_read_in_bounded_steps(
    cluster: Registry, client: Client
) -> None:
    numbers = [await image(client, "private", owner) for owner in (A, B, A, B, A)]
    feed = Feed(cluster.peers["a"].reads, epoch=1, limits=dataclasses.replace(Limits(), feed_chunk_rows=2))
    whole = [feed.chunk(after, as_msgpack=True)[0] for after in (0, 2, 4)]
    view = cluster.peers["a"].reads.view()
    for revision in range(1, len(numbers) + 1):
        view.delete(b"C" + revision.to_bytes(8, "big"))  # never committed: what is read now comes from memory
    of_a, of_b = (
        [feed.chunk(after, as_msgpack=True, wanted=of(tenant)) for after in (0, 2, 4, 5)] for tenant in (A, B)
    )
    assert [reached for _, reached in of_a] == [reached for _, reached in of_b] == [2, 4, 5, 5]
    assert [a + b for (a, _), (b, _) in zip(of_a, of_b, strict=True)] == [*whole, b""]


# -- bootstrap and widened filters --------------------------------------------------------------------------------


async def in_bootstrap(client: Client, wanted: FeedFilter, known: FeedFilter | None = None) -> list[int]:
    return [
        found["number"]
        async for chunk in client.bootstrap(wanted=wanted, known=known, chunk_rows=2)
        for found in chunk["images"]
    ]


async def test_a_bootstrap_takes_the_same_filters(client: Client) -> None:
    own, public, other = await image(client), await image(client, "public", B), await image(client, "private", B)
    assert await in_bootstrap(client, of(A)) == [own, public]
    assert await in_bootstrap(client, of(visibilities=("private",))) == [own, other]
    assert await in_bootstrap(client, of(kinds=("zone",))) == []


async def test_a_bootstrap_excludes_images_of_the_known_filter(client: Client) -> None:
    own, public, other = await image(client), await image(client, "public", B), await image(client, "private", B)
    assert await in_bootstrap(client, of(A, B), of(A)) == [other]
    assert await in_bootstrap(client, ALL, of(visibilities=("public",))) == [own, other]
    assert await in_bootstrap(client, ALL, of(kinds=("zone",))) == [own, public, other]
    assert await in_bootstrap(client, ALL, ALL) == []


async def test_one_bootstrap_request_reads_a_limited_number_of_images(
    client: Client, cluster: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftreg.state.queries.SCAN_ROWS_MAX", 2)
    numbers = [await image(client, "private", owner) for owner in (A, A, A, B, A)]
    async with cluster.http() as http:
        first = (await http("GET", f"bootstrap?tenant={B}")).body
        assert (first["images"], first["next"]) == ([], numbers[1])
        second = (await http("GET", f"bootstrap?tenant={B}&after={numbers[1]}")).body
        assert [found["number"] for found in second["images"]] == [numbers[3]]
    assert await in_bootstrap(client, of(B)) == [numbers[3]]


async def test_a_widened_filter_is_filled_and_merged_by_version_it_gives_what_a_bootstrap_gives(client: Client) -> None:
    """Images are changed and deleted before the cursor, and again before the new filter is filled."""
    numbers = [await image(client, visibility, owner) for visibility in ("private", "public") for owner in (A, B)]
    moved, deleted = await image(client, "private", B), await image(client, "private", B)
    catalogue: dict[int, Message] = {}
    versions: dict[int, int] = {}

    def merge(message: Message) -> None:
        found = message.get("image", {})
        number, version = message.get("number", found.get("number")), message.get("version", found.get("version"))
        if number is None or version <= versions.get(number, 0):
            return
        versions[number] = version
        catalogue.pop(number, None)
        if found:
            catalogue[number] = found

    narrow, wide = of(A), of(A, B)
    before = await sent(client, narrow)
    for message in before:
        merge(message)
    assert sorted(catalogue) == [numbers[0], numbers[2], numbers[3]]
    await client.update_image(moved, {"owner": A})
    await client.update_image(numbers[0], {"owner": "stranger"})
    await client.update_image(numbers[1], {"name": "changed"})
    await client.delete_image(deleted)
    after = await sent(client, wide, before[-1]["cursor"], widened_from=narrow)
    assert ("image", numbers[1]) in summary(after)
    filled = [message["type"] for message in after].index("filled")
    assert {message["cursor"] for message in after[: filled + 1]} == {before[-1]["cursor"]}
    for message in after:
        merge(message)
    expected = {found["number"]: found async for chunk in client.bootstrap(wanted=wide) for found in chunk["images"]}
    assert catalogue == expected
    assert sorted(expected) == [numbers[1], numbers[2], numbers[3], moved]


async def test_widening_a_filter_continues_at_another_peer(tmp_path: Path) -> None:
    async with registry(tmp_path, "abc") as cluster, cluster.client() as client:
        numbers = [await image(client) for _ in range(3)]
        cursor = f"1.{(await client.status())['revision']}"
        leader = await cluster.leader()
        await cluster.stop(leader)
        messages = await sent(client, ALL, cursor, widened_from=of(B))
        assert summary(messages) == [("image", number) for number in numbers]
        assert messages[len(numbers)]["type"] == "filled"


# -- refusals -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("query", "said"),
    [
        (
            "kind=picture",
            "kind must be one of image, zone, session, block, epoch, project, level, metadef, revocation, "
            "rule, not 'picture'",
        ),
        ("visibility=secret", "visibility must be one of private, shared, community, public, not 'secret'"),
        ("tenant=", "tenant must have 1 to 255 characters"),
        (f"tenant={'x' * 256}", "tenant must have 1 to 255 characters"),
        ("&".join(["tenant=x"] * 4), "tenant has 4 values; at most 3 are allowed"),
    ],
)
async def test_an_invalid_filter_is_refused(tmp_path: Path, query: str, said: str) -> None:
    limits = dataclasses.replace(Limits(), feed_filter_values_max=3)
    async with registry(tmp_path, limits=limits) as cluster, cluster.http() as http:
        for path in ("changes?after=1.0&", "bootstrap?"):
            answer = await http("GET", path + query)
            assert (answer.status, answer.error["code"], answer.error["message"]) == (400, "invalid", said)
        known = await http("GET", "bootstrap?" + "&".join(f"known_{part}" for part in query.split("&")))
        assert (known.status, known.error["message"]) == (400, f"known_{said}")


async def test_a_misspelt_filter_is_refused_instead_of_showing_everything(http: Http) -> None:
    for query in ("changes?after=1.0&tennant=p1", "bootstrap?tennant=p1", "bootstrap?known_tennant=p1"):
        answer = await http("GET", query)
        assert answer.status == 400, query
        assert answer.error["message"].startswith("unknown parameter '"), query


async def test_the_client_raises_the_refusal_of_a_filter(client: Client) -> None:
    with pytest.raises(errors.BadRequest, match="must be one of"):
        await sent(client, of(visibilities=("secret",)))
