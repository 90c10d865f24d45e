"""A write whose image is deleted before the write is answered."""

import asyncio

import pytest

from tests.harness.gateway import Zone
from zonegw.access.identity import Identity
from zonegw.identity.static_tokens import with_implied
from zonegw.images.members import Members
from zonegw.images.writes import Changes, Request


@pytest.mark.slow
async def test_an_update_that_took_effect_is_not_refused_because_a_delete_shares_its_commit(fra: Zone) -> None:
    images, request = fra.gateway.images, Request(Identity("alice", "demo", with_implied(["member"])))
    uuid = (await images.create(request, None, {"name": "before"}, {}, []))["uuid"]
    update = images.update(request, uuid, Changes({"name": "after", "properties.kind": "test"}))
    updated, _ = await asyncio.gather(update, images.delete(request, uuid))
    assert (updated["name"], updated["properties"]) == ("after", {"kind": "test"})


async def test_neither_is_a_new_member(zone: Zone) -> None:
    images, request = zone.gateway.images, Request(Identity("alice", "demo", with_implied(["member"])))
    uuid = (await images.create(request, None, {}, {}, []))["uuid"]
    adding = Members(images, shared_only=True).add(request, uuid, "other")
    member, _ = await asyncio.gather(adding, images.delete(request, uuid))
    assert (member["member_id"], member["status"]) == ("other", "pending")
