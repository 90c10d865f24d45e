"""A zone with a Keystone of its own reports the copies that none of its users could use."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from ops.dev.keystone import Keystone, keystone
from raftreg.client import Client
from raftreg.model.server_description import described
from raftreg.service.settings import literal
from tests.harness.cli.in_process import retire
from tests.harness.copies.replication import reported, servers_are
from tests.harness.gateway import FORMATS, PROMPT, Zone, running, until
from tests.harness.keystone.real import KEYSTONE_MARKS
from tests.harness.state.replication import BACKUPS
from zonegw.copies import health_report
from zonegw.identity import copy_owners

pytestmark = KEYSTONE_MARKS
OF_FRA = "0b7e54a1d3c84e6e9a2f61c08d4b93f5"


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Keystone]:
    monkeypatch.setattr(copy_owners, "POLL_S", 0.05)
    monkeypatch.setattr(copy_owners, "AGAIN_S", 1)
    with keystone(tmp_path / "server") as server:
        yield server


async def problem(zone: Zone, text: str) -> str:
    def shown() -> str:
        return str(zone.gateway.status.document()["errors"].get("owners", ""))

    await until(lambda: text in shown(), text)
    return shown()


def with_keystone(server: Keystone, directory: Path, cluster: Any, account: str, more: str = "") -> Any:
    lines = [
        "[auth.keystone]", f"url = {literal(server.auth_url)}", f'user = "{account}"', 'project = "service"',
        f"password_file = {literal(str(server.password_file))}", "wait_max_s = 60", more,
    ]  # fmt: skip
    options = {"registry": cluster, "zone": "ams", "methods": ("tokens", "keystone")}
    return running(directory / "ams", more="\n".join(lines), **options, **PROMPT)


@pytest.mark.release
async def test_owners_that_keystone_lacks_are_named_until_they_are_mapped(
    server: Keystone, tmp_path: Path, cluster: Any, client: Client
) -> None:
    server.add_user("zonegw", "service", "service")
    server.add_user("old style", "service", "admin")
    local, common = server.add_user("alice", "demo", "member"), server.add_user("bob", "other", "member")
    user, role = server.ask("GET", "users?name=zonegw")["users"][0], server.ask("GET", "roles?name=reader")["roles"][0]

    ams_with = partial(with_keystone, server, tmp_path, cluster)
    async with ams_with("zonegw") as ams:
        await ams.drained()
        await client.set_rule("backups", BACKUPS)
        await ams.create_active(b"no copy", user="root", owner="deleted")
        async with running(tmp_path / "fra", registry=cluster, **PROMPT) as fra:
            await fra.create_active(b"for all", user="root", image_type="backup", visibility="public")
            await fra.create_active(b"stays in fra", user="root", owner="unreplicated")
            for owner in (OF_FRA, OF_FRA, common, "../users"):
                backup = await fra.create_active(b"disk", user="root", owner=owner, image_type="backup")
            await reported(client, 5)
        # The role service does not tell.
        await problem(ams, f"{OF_FRA} (2), ../users (1), {common} (1), which are not in [auth.projects]")
        await problem(ams, "lacks the role `reader`")
        server.ask("PUT", f"system/users/{user['id']}/roles/{role['id']}")
        await problem(ams, f"projects {OF_FRA} (2), ../users (1): its Keystone has no project")

    await retire(cluster, "--force")
    async with ams_with("old style", f'[auth.projects]\n{"f" * 32} = "{OF_FRA}"') as ams:
        await ams.seen(backup, home_zone="ams")
        assert await ams.status("DELETE", backup["self"], user="root") == 204
        await problem(ams, f"projects {OF_FRA} (2): its Keystone has no project")
    server.ask("PATCH", f"projects/{common}", {"project": {"enabled": False}})
    async with ams_with("zonegw", f'[auth.projects]\n{local} = "{OF_FRA}"') as ams:
        await problem(ams, f"projects {common} (1): its Keystone has no project")
        server.ask("PATCH", f"projects/{common}", {"project": {"enabled": True}})
        await until(lambda: "owners" not in ams.gateway.status.document()["errors"], "no error")
    async with ams_with("zonegw", "check_owners = false") as ams:
        assert "check of owners" not in ams.gateway.workers()


@pytest.mark.release
async def test_the_report_by_server_has_the_owners_that_keystone_lacks_without_waiting_for_a_count(
    server: Keystone, tmp_path: Path, cluster: Any, client: Client, fra: Zone, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copy_owners, "_PAUSE_PER_ROW_S", 3600)
    admins = server.add_user("zonegw", "service", "admin")
    known, tenant = server.add_user("alice", "demo", "member"), server.add_user("bob", "other", "member")
    ams_with = partial(with_keystone, server, tmp_path, cluster, "zonegw")

    def enable(is_enabled: bool) -> None:
        server.ask("PATCH", f"projects/{tenant}", {"project": {"enabled": is_enabled}})

    async def backup(name: str, owner: str) -> dict[str, Any]:
        return await fra.create_active(b"disk", user="root", owner=owner, image_type="backup", instance_uuid=name)

    enable(False)
    async with ams_with() as ams:
        await ams.drained()
        await client.set_rule("backups", BACKUPS)
        await backup("a", known)
        await servers_are(client, "safe")
    async with ams_with() as ams:  # it counts at its start, and then not for an hour
        await until(lambda: ams.gateway.identity.copy_owners.doubted is not None, "the count")
        rotated = await backup("b", OF_FRA)
        # Nova shares an administrator's backup with the server's project.
        made = {"owner_id": tenant, "image_type": "backup", "instance_uuid": "c", **FORMATS}
        shared = await fra.create(user="root", visibility="shared", **made)
        assert await fra.status("POST", f"{shared['self']}/members", user="root", json={"member": tenant}) == 200
        await fra.upload(shared, b"disk", user="root")
        # The project of root's token is not in this Keystone.
        assert await fra.patch(shared, {"op": "replace", "path": "/owner", "value": admins}, user="root") == 200
        await reported(client, 3)
        await servers_are(client, "safe", "owner_unknown", "owner_unknown")
        await fra.create(user="root", owner=OF_FRA, image_type="backup", instance_uuid="b")
        assert await fra.status("DELETE", rotated["self"], user="root") == 204
        await ams.gone(rotated)
    await client.set_doubts("ams", {"problem": None, "owners": [], "kept": []})
    async with ams_with() as ams:
        await servers_are(client, "safe", "owner_unknown", "owner_unknown")
        enable(True)
        await servers_are(client, "safe", "owner_unknown", "safe")


async def backup_of(zone: Zone, server: str, project: str, **properties: str) -> dict[str, Any]:
    fields = {"owner": project, "image_type": "backup", "instance_uuid": server}
    return await zone.create_active(b"disk", user="root", **fields, **properties)


@pytest.mark.release
async def test_a_project_whose_servers_are_deleted_is_neither_looked_up_nor_reported_until_one_returns(
    server: Keystone, tmp_path: Path, cluster: Any, client: Client, fra: Zone
) -> None:
    server.add_user("zonegw", "service", "admin")
    live = server.add_user("alice", "demo", "member")
    await client.register_zone("ams", all_projects=True)
    await client.set_rule("backups", BACKUPS)
    await backup_of(fra, "a", live)
    await backup_of(fra, "b", "left", server_deleted=described("b", 1e9))
    returning = await backup_of(fra, "c", "disabled", server_deleted=described("c", 1e9))
    await backup_of(fra, "d", "inherited", server_deleted=described("another server", 1e9))
    await fra.drained()
    async with with_keystone(server, tmp_path, cluster, "zonegw") as ams:
        await reported(client, 4)
        await servers_are(client, "safe", "deleted", "deleted", "owner_unknown")
        await problem(ams, "projects inherited (1): its Keystone")
        assert ams.gateway.identity.copy_owners._results.keys() == {live, "inherited"}

        async def note(value: str) -> None:
            patch = {"op": "add", "path": "/server_deleted", "value": value}
            assert await fra.patch(returning, patch, user="root") == 200

        await note(described("c exists", 1e9))
        await servers_are(client, "safe", "deleted", "owner_unknown", "owner_unknown")
        await problem(ams, "projects disabled (1), inherited (1): its Keystone")
        await note(described("c", 1e9))
        await problem(ams, "projects inherited (1): its Keystone")


@pytest.mark.release
async def test_any_number_of_missing_projects_leaves_the_other_servers_safe(
    server: Keystone, tmp_path: Path, cluster: Any, client: Client, fra: Zone, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health_report, "OWNERS_MAX", 2)
    server.add_user("zonegw", "service", "admin")
    projects = [server.add_user(f"user-{number}", f"project-{number}", "member") for number in range(6)]

    def enable(numbers: Iterable[int], is_enabled: bool) -> None:
        for number in numbers:
            server.ask("PATCH", f"projects/{projects[number]}", {"project": {"enabled": is_enabled}})

    enable(range(1, 6), False)
    async with with_keystone(server, tmp_path, cluster, "zonegw") as ams:
        await ams.drained()
        await client.set_rule("backups", BACKUPS)
        for number, project in enumerate(projects):
            await backup_of(fra, f"server-{number}", project)
        await reported(client, 6)
        await servers_are(client, "safe", *["owner_unknown"] * 5)
        assert "limits" not in ams.gateway.status.document()["errors"]
        for number in range(1, 6):
            enable([number], True)
            await servers_are(client, *["safe"] * (number + 1), *["owner_unknown"] * (5 - number))
