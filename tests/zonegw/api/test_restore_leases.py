"""The leases of `zonegw server restore`."""

from zonegw.api import restore_leases

LEASES = "/zonegw/v1/restore-leases"


async def test_a_project_has_one_holder_until_the_lease_is_released_or_expires(zone, monkeypatch):
    async def holder(run, *projects):
        async with zone.ask("PUT", f"{LEASES}/{run}", json={"projects": projects}, user="root") as response:
            return (await response.json())["holder"]

    assert [await holder("a", "shop"), await holder("b", "lab"), await holder("a", "shop")] == ["a", "b", "a"]
    assert await holder("c", "shop", "free") == "a"
    assert await zone.status("DELETE", f"{LEASES}/a", user="root") == 204
    assert await holder("all") == "b"
    with monkeypatch.context() as patch:
        patch.setattr(restore_leases, "LEASE_S", 0)
        assert await holder("b", "lab") == "b"
    assert [await holder("all"), await holder("c", "free")] == ["all", "all"]
