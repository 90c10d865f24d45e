"""`zonegw glance` exits with 0 only if nothing is missing, however often an operator goes back and forth."""

import hashlib
import shutil
from functools import partial
from urllib.error import HTTPError
from uuid import uuid4

import pytest

from chaos.cluster.processes import wait_until
from ops.dev import glance
from tests.harness.ceph import entry
from tests.harness.gateway import WAIT_S
from tests.zonegw.stores.both_sides import (
    about,
    change,
    command,
    emptied,
    files_of,
    freeze,
    rename,
    set_policy,
    sides,
)
from zonegw.cli.main import main
from zonegw.takeover.glance import REQUESTS_MAX, Glance

pytestmark = [pytest.mark.needs("glance"), pytest.mark.timeout(600)]

NO_LOCATIONS = {"fetch_image_location": "!"}
release = partial(pytest.param, marks=pytest.mark.release)


@pytest.fixture
def old(shared_glance):
    return emptied(shared_glance)


@pytest.fixture
def both(old, tmp_path, monkeypatch):
    with sides(tmp_path, old, monkeypatch) as started:
        yield started


def data(ask, uuid):
    return ask("GET", f"images/{uuid}/file")


def is_absent(ask, uuid):
    try:
        ask("GET", f"images/{uuid}")
    except HTTPError as error:
        return error.code == 404
    return False


def rows(server):
    with server.database() as sql:
        return list(sql.iterdump())


def test_a_user_who_is_no_administrator_for_glance_is_refused_whatever_its_policy_says_of_tasks(old, both):
    old.add(b"seen", visibility="community", os_hidden=True)
    old.add(b"unseen", owner="customer", visibility="private")
    for frozen in (set_policy, freeze):
        frozen(old, context_is_admin="role:cloud_admin", tasks_api_access="role:admin", get_image="role:admin")
        for verb in ("import", "verify", "finish", "export"):
            status, error = both.attempt(verb)
            assert (status, "would hide images" in error) == (1, True)
        frozen(old, tasks_api_access="!")
        assert both.run("import", "--dry-run")["images"] == {"created": 2}


@pytest.mark.release
def test_the_stores_show_the_images_that_glances_lists_lack(old, both, tmp_path):
    seen, hidden = old.add(b"seen"), old.add(b"hidden by the policy", owner="customer", visibility="private")
    pending, killed, strange = old.add(b"waits for the scrubber"), old.add(b"killed"), str(uuid4())
    change(old, pending, status="pending_delete", deleted=True)
    change(old, killed, status="killed")
    for name in (strange, f"volume-{uuid4()}", f"{uuid4()}_disk"):
        (old.files / name).write_bytes(b"of another service")
    freeze(old, get_image="not 'customer':%(owner)s")
    both.run("import")
    made_here = both.add_here(b"the gateway's own")
    for verb in ("verify", "finish"):
        report = both.run(verb, problems=dict.fromkeys((hidden, strange), "Glance shows no such image"))
        assert {one["id"] for one in report["notes"]} == {pending, killed}

    freeze(old)
    both.run("import")
    (tmp_path / "waived").write_text(f"{strange.upper()}  # of the other Glance\r\n\n", "utf-8-sig")
    assert about(both.run("finish", "--waive-file", str(tmp_path / "waived")), strange).startswith("waived: ")
    assert [data(both.here, uuid) for uuid in (seen, hidden, made_here)] == [
        b"seen", b"hidden by the policy", b"the gateway's own",
    ]  # fmt: skip


@pytest.mark.release
def test_finish_needs_a_freeze_and_finds_that_out_without_a_change(old, both):
    saving, snapshot = old.add(None), old.add(None)
    change(old, saving, status="saving")
    (old.files / snapshot).write_bytes(b"its location was never added")
    before = rows(old)
    assert "import again" in about(both.run("import"), saving)
    stuck = dict.fromkeys((saving, snapshot), "have its owner upload it again")
    for rules in ({}, {"add_image": "!"}, {"modify_image": "!"}):
        set_policy(old, **rules)
        both.run("finish", problems=stuck | {"freeze": "still accepts writes"})
    freeze(old)
    both.run("import", problems={saving: stuck[saving]})
    both.run("verify", problems=stuck)
    both.here("DELETE", f"images/{saving}")
    assert both.run("finish", "--waive", snapshot)["images"] == {"finished": 2}
    assert rows(old) == before
    assert both.run("finish", "--waive", snapshot)["images"] == {}


@pytest.mark.release
def test_an_image_that_is_refused_or_lacks_data_is_a_problem_until_it_is_solved_or_waived(old, both, tmp_path):
    elsewhere, volumes = old.add(b"at another machine"), old.add(b"", block_device_mapping="[]")
    shutil.move(old.files / elsewhere, tmp_path / "elsewhere")
    (old.files / volumes).unlink()
    taken, ended = (both.add_here(b"here") for _ in range(2))
    both.here("DELETE", f"images/{ended}")
    for uuid in (taken, ended):
        old.add(b"in Glance", id=uuid)
    freeze(old)
    problems = dict.fromkeys((elsewhere, taken, ended), "--waive")
    for verb in ("import", "verify", "finish"):
        both.run(verb, problems=problems)
    report = both.run("finish", "--force", "--dry-run")
    assert all(about(report, uuid).startswith("given up: ") for uuid in problems)
    status, refusal = command(tmp_path, "finish", "--force")
    assert (status, "given up" in refusal) == (1, True)
    status, report = command(tmp_path, "finish", "--force", "--dry-run")
    assert (status, about(report, elsewhere)) == (0, "given up: it is active without data")
    assert "not compared" in about(report, "Glance")
    assert "has an object" in about(report, taken)

    shutil.move(tmp_path / "elsewhere", old.files / elsewhere)
    waivers = ("--waive", taken, "--waive", ended)
    for verb in ("import", "verify", "finish"):
        both.run(verb, *waivers)
    assert data(both.here, elsewhere) == b"at another machine"


@pytest.mark.parametrize("hashes", [{}, release({"os_hash_algo": None, "os_hash_value": None})], ids=["sha512", "md5"])
def test_data_without_glances_hash_are_reported_in_time_and_can_be_accepted(old, both, hashes):
    uuid, converted = old.add(b"as uploaded"), b"converted in place"
    (old.files / uuid).write_bytes(converted)
    change(old, uuid, size=len(converted), **hashes)
    freeze(old)
    both.run("import")
    for step in (("verify", "--data"), ("import",), ("finish",)):
        both.run(*step, problems={uuid: "--accept-data"})
    rename(both.here, uuid, "changed here")
    both.run("import", "--image", uuid, "--accept-data", problems={uuid: "--replace"})
    both.run("import", "--image", uuid, "--accept-data", "--replace", "--yes")
    wanted = hashlib.sha512(converted).hexdigest()
    assert wait_until(lambda: both.here("GET", f"images/{uuid}")["os_hash_value"] == wanted, WAIT_S, 0.1)
    for step in (("import",), ("verify", "--data"), ("export",), ("finish",)):
        both.run(*step)
    assert data(both.here, uuid) == converted


@pytest.mark.release
def test_data_that_were_restored_are_no_problem_any_more(old, both, tmp_path):
    uuid = old.add(b"right")
    (old.files / uuid).write_bytes(b"wrong")
    both.run("import")
    both.run("verify", "--data", problems={uuid: "zonegw data scrub"})
    (old.files / uuid).write_bytes(b"right")
    assert main(["data", "scrub", "--config", str(tmp_path / "zonegw.toml")]) == 0
    assert wait_until(lambda: both.attempt("verify", "--data")[0] == 0, WAIT_S, 0.2)


@pytest.mark.parametrize("rules", [{}, NO_LOCATIONS], ids=["locations shown", "locations hidden"])
@pytest.mark.parametrize("is_reachable", [True, release(False)])
def test_an_object_with_an_images_name_and_size_in_another_store_is_not_its_data(
    old, tmp_path, monkeypatch, rules, is_reachable
):
    monkeypatch.setattr("zonegw.takeover.glance.PAGE_IMAGES", 2)
    (other := tmp_path / "other").mkdir()
    wanted = {old.add(content): content for content in (b"one", b"two", b"six")}
    for uuid in wanted:
        (other / uuid).write_bytes(b"bad")
    set_policy(old, **rules)
    stores = f'[[stores]]\nname = "local"\ntype = "filesystem"\ndefault = true\ndirectory = "{other}"\n'
    with sides(tmp_path, old, monkeypatch, stores + files_of(old, "real") * is_reachable) as both:
        assert both.run("import")["bytes"] == {"in_place" if is_reachable else "copied": 9}
        assert both.run("import")["images"] == {"unchanged": 3}
        assert {uuid: data(both.here, uuid) for uuid in wanted} == wanted


@pytest.mark.release
def test_only_the_first_images_of_a_store_cost_a_request_for_their_locations(old, both, monkeypatch):
    asked, locations = [], Glance.locations
    monkeypatch.setattr(Glance, "locations", lambda self, image: asked.append(image) or locations(self, image))
    for _ in range(REQUESTS_MAX + 3):
        old.add(b"x")
    assert (both.run("import")["bytes"], len(asked)) == ({"in_place": REQUESTS_MAX + 3}, REQUESTS_MAX)


@pytest.mark.release
def test_images_of_an_earlier_attempt_follow_glance_in_the_next(old, both):
    deleted, renamed, later, ended = (both.add_here(content) for content in (b"a", b"b", None, b"d"))
    both.run("export")
    both.here("DELETE", f"images/{ended}")
    both.run("export", problems={ended: "--delete"})
    assert both.run("export", "--delete")["images"] == {"unchanged": 3, "deleted": 1}
    assert both.run("undo")["images"] == {}

    old.ask("DELETE", f"images/{deleted}")
    rename(old.ask, renamed, "new name")
    old.ask("PUT", f"images/{later}/file", b"later")
    both.run("export", problems=dict.fromkeys((deleted, renamed, later), "left as it is"))
    freeze(old)
    both.run("import")
    both.run("finish")
    assert (is_absent(both.here, deleted), is_absent(both.here, ended)) == (True, True)
    assert (both.here("GET", f"images/{renamed}")["name"], data(both.here, later)) == ("new name", b"later")


@pytest.mark.release
def test_an_image_that_an_earlier_release_has_exported_is_a_problem_until_a_side_is_chosen(old, both):
    old.add(b"base")
    uuid = both.add_here(b"data", name="here")
    old.add(b"data", id=uuid, name="there")
    freeze(old)
    for verb in ("import", "verify", "finish"):
        both.run(verb, problems={uuid: "--replace"})
    assert both.attempt("import", "--replace")[0] == 2
    status, refusal = both.attempt("import", "--image", uuid, "--replace")
    assert (status, f"{uuid}: the changes that were made here are discarded" in refusal) == (1, True)
    both.run("import", "--image", uuid, "--replace", "--yes")
    both.run("finish")
    assert both.here("GET", f"images/{uuid}")["name"] == "there"


@pytest.mark.release
def test_export_deletes_no_data_that_another_image_has_and_notices_lost_ones(old, both):
    lender, borrower = old.add(b"data"), old.add(b"data")
    with old.database() as sql:
        sql.execute(
            "UPDATE image_locations SET value = ? WHERE image_id = ?", [f"file://{old.files / lender}", borrower]
        )
    both.run("import")
    made = both.add_here(b"made here")
    both.run("export")
    (old.files / made).unlink()
    both.here("DELETE", f"images/{borrower}")
    both.run("export", "--delete", problems={borrower: f"the data of image {lender}", made: "Glance has no data"})
    assert data(both.here, lender) == data(old.ask, lender) == b"data"


@pytest.mark.release
def test_what_glance_got_for_an_image_that_was_deleted_here_is_not_lost_without_a_word(old, both):
    filled, unchanged, renamed = old.add(None), old.add(b"unchanged"), old.add(b"renamed")
    both.run("import")
    for uuid in (filled, unchanged):
        both.here("DELETE", f"images/{uuid}")
    old.ask("PUT", f"images/{filled}/file", b"came later")
    for ask, name in ((old.ask, "there"), (both.here, "here")):
        rename(ask, renamed, name)
    problems = {filled: "Glance has changed it since"}
    status, refusal = both.attempt("export", "--delete")
    assert (status, "overwritten: name is 'there'" in refusal, is_absent(old.ask, unchanged)) == (1, True, False)
    assert "overwritten: name is 'there'" in about(both.run("export", "--delete", "--yes", problems=problems), renamed)
    freeze(old)
    both.run("import", problems={filled: "it was deleted here"})
    for verb in ("verify", "finish"):
        both.run(verb, problems=problems)
    both.run("undo", "--dry-run", "--waive", filled)
    both.run("import", "--image", filled, "--replace")
    both.run("finish")
    assert (data(both.here, filled), is_absent(old.ask, unchanged)) == (b"came later", True)


@pytest.mark.release
def test_members_and_properties_that_glance_hides_are_problems(old, tmp_path, monkeypatch):
    uuid = old.add(b"shared", visibility="shared", owner="customer")
    old.ask("POST", f"images/{uuid}/members", {"member": "friend"})
    rows = (("^x_billing", "billing"), ("^x_closed", "!"), (".*", "@"))
    protections = "".join(
        f'[[property_protections]]\npattern = "{pattern}"\n'
        + "".join(f'{operation} = ["{role}"]\n' for operation in ("create", "read", "update", "delete"))
        for pattern, role in rows
    )
    with sides(tmp_path, old, monkeypatch, files_of(old) + protections) as both:
        freeze(old, get_member="!")
        hidden = {"protections": "the properties ^x_billing from"}
        for verb in ("import", "verify", "finish"):
            both.run(verb, problems=hidden | {uuid: "get_member"})
        both.run("export", problems=hidden)
        freeze(old)
        for verb in ("import", "finish"):
            both.run(verb, "--waive", "protections")
        assert [one["member_id"] for one in both.here("GET", f"images/{uuid}/members")["members"]] == ["friend"]


@pytest.mark.release
def test_an_empty_glance_must_be_frozen_and_definitions_follow_it_until_they_are_changed_here(old, both):
    def describe(ask, text):
        ask("PUT", f"metadefs/namespaces/{name}", {"namespace": name, "description": text})

    name, before = f"Site::{uuid4().hex}", rows(old)
    both.run("finish", problems={"freeze": "still accepts writes"})
    assert rows(old) == before
    old.ask("POST", "metadefs/namespaces", {"namespace": name})
    try:
        both.run("import")
        describe(old.ask, "changed in Glance")
        both.run("verify", problems={name: "Glance's changes"})
        both.run("import")
        assert both.here("GET", f"metadefs/namespaces/{name}")["description"] == "changed in Glance"
        describe(both.here, "changed here")
        assert "is kept" in about(both.run("import"), name)
    finally:
        old.ask("DELETE", f"metadefs/namespaces/{name}")
    freeze(old)
    both.run("finish")


@pytest.mark.release
def test_finish_is_not_done_while_the_data_of_a_deleted_image_are_kept(old, tmp_path, monkeypatch):
    uuid = old.add(b"kept")
    with sides(tmp_path, old, monkeypatch, files_of(old) + "[deletion]\ndelay_h = 24\n") as both:
        both.run("import")
        both.here("DELETE", f"images/{uuid}")
        freeze(old)
        both.run("finish", problems={uuid: "zonegw data deleted purge"})
        assert main(["data", "deleted", "purge", uuid, "--yes", "--config", str(tmp_path / "zonegw.toml")]) == 0
        assert both.run("finish")["images"] == {"finished": 1}


def in_ceph(ceph, pool, stores):
    """The options of a Glance with this pool, as one of several `stores` or as its only one."""
    rbd = {"rbd_store_pool": pool, "rbd_store_user": pool, "rbd_store_ceph_conf": ceph.conf}
    settings = {"DEFAULT": {"show_multiple_locations": True}}
    if stores == "several":
        return {"stores": {"ceph": ("rbd", rbd)}, "settings": settings}
    return {"stores": {}, "settings": settings | {"glance_store": {"stores": "rbd", "default_store": "rbd", **rbd}}}


@pytest.mark.release
@pytest.mark.needs("ceph")
@pytest.mark.parametrize("stores", ["several", "one"])
def test_snapshots_go_back_in_place_only_to_their_own_pool_and_outlast_deletes_here(
    ceph, tmp_path, monkeypatch, stores
):
    pool, new_pool = ceph.new_pool(), ceph.new_pool()
    with (
        glance.glance(tmp_path / "old", **in_ceph(ceph, pool, stores)) as old,
        glance.glance(tmp_path / "new", **in_ceph(ceph, new_pool, stores)) as new,
        sides(tmp_path, old, monkeypatch, entry(ceph, pool=pool)) as both,
    ):
        rotated, kept, unexported = snapshots = [both.add_here(None, owner="service") for _ in range(3)]
        for uuid in snapshots:
            ceph.run("rbd", "import", "-", f"{pool}/{uuid}", data=uuid.encode())
            for verb in ("create", "protect"):
                ceph.rbd("snap", verb, f"{pool}/{uuid}@snap")
            url = f"rbd://{ceph.fsid}/{pool}/{uuid}/snap"
            glance.ask(both.zone.url, both.zone.tokens["nova"], "POST", f"images/{uuid}/locations", {"url": url})

        def delete_and_wait(*uuids):
            """Data are removed in the order of the deletes."""
            for uuid in uuids:
                both.here("DELETE", f"images/{uuid}")
            assert wait_until(lambda: uuids[-1] not in ceph.rbd("ls", pool), WAIT_S, 0.2)

        both.run("export", "--image", rotated, "--image", kept)
        delete_and_wait(rotated, unexported)
        both.run("export", problems={rotated: "--delete"})
        assert data(old.ask, rotated) == rotated.encode()
        both.run("export", "--delete")
        assert (is_absent(old.ask, rotated), ceph.rbd("ls", pool).split()) == (True, [kept])

        uploaded = old.add(b"an upload")
        freeze(old)
        for verb in ("undo", "import", "finish"):
            both.run(verb)
        both.server = new
        assert both.run("export", "--all")["images"] == {"created": 2}
        delete_and_wait(kept, uploaded)
        assert wait_until(lambda: not ceph.rbd("ls", pool).split(), WAIT_S, 0.2)
        assert (data(new.ask, kept), data(new.ask, uploaded)) == (kept.encode(), b"an upload")
