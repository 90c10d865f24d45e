"""The checks of a run: each kind of violation fails the check that is for it, and no other."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from chaos.checker import checks as run_checks
from chaos.checker.acknowledged import check_acknowledged
from chaos.checker.changes import ImageChange
from chaos.checker.checks import Evidence, check_run
from chaos.checker.history import FAIL, INFO, History
from chaos.checker.parked import ParkedWrite
from chaos.checker.results import NOTHING, PASS, Check, overall
from chaos.checker.validators.sessions import check_monotonic, check_requested_revisions
from tests.chaos.history_builder import HistoryBuilder

HASH, OTHER_HASH = "a" * 128, "b" * 128
Run = tuple[HistoryBuilder, Evidence]


def change(revision: int, uuid: str, version: int = 1, owner: str = "demo") -> ImageChange:
    return {"revision": revision, "uuid": uuid, "version": version, "owner": owner}


def at_gateway(history: HistoryBuilder, kind: str, *args: Any, zone: str = "ams", **more: Any) -> HistoryBuilder:
    return history.add(kind, *args, zone=zone, gateway=f"{zone}-1", **more)


def show_as(history: HistoryBuilder, project: str, shown: dict[str, Any] | None) -> HistoryBuilder:
    request = {"uuid": "img", "project": project, "role": "member", "route": "GET", "right": "show"}
    return at_gateway(history, "access", answered={"shown": shown, "refusal": "404"}, **request)


def good() -> Run:
    """A correct run: registry and zone, a fault, a retry, and a consumer that resumes."""
    history = HistoryBuilder()
    history.add("create", uuid="reg", key="k1", answered={"number": 1, "version": 1, "committed": "1.1"})
    history.add("create", uuid="reg", key="k1", answered={"number": 1, "version": 1})
    history.add("update", uuid="reg", set={"name": "b"}, answered={"version": 2, "committed": "1.2"})
    history.add("get", uuid="reg", answered={"found": True, "version": 2, "attributes": {"name": "b"}})
    history.add("allocate", answered={"first": 10, "last": 19}).add("allocate", answered={"first": 20, "last": 20})
    created = {"number": 5, "revision": "1.2", "staleness_s": 0.1}
    at_gateway(history, "create", uuid="img", access={"owner": "demo", "visibility": "shared"}, answered=created)
    at_gateway(history, "upload", uuid="img", sha512=HASH)
    history.add("fault", by="faults", cut=["ams"], down=[], took=20.0)
    at_gateway(history, "update", uuid="img", set={"name": "c"}, answered={"revision": "1.2", "staleness_s": 9.0})
    at_gateway(history, "get", uuid="img", answered={"found": True, "attributes": {"name": "c"}, "revision": "1.2"})
    at_gateway(history, "download", uuid="img", answered={"sha512": HASH})
    shown = {"found": True, "attributes": {"name": "c"}, "revision": "1.3"}
    history.add("get", uuid="img", gateway="lon-1", after="1.3", answered=shown)
    history.add("write", uuid="hot", value="x", answered={"version": 1}).read(1, "x", uuid="hot")
    at_gateway(history, "share", uuid="img", tenant="spy")
    show_as(show_as(show_as(history, "spy", {}), "third", None), "fourth", None)
    history.add(
        "feed", consumer="c", after="1.0", answered={"until": "1.2", "changes": [change(1, "reg"), change(2, "reg", 2)]}
    )
    history.add(
        "feed", consumer="c", after="1.2", answered={"until": "1.4", "changes": [change(3, "img"), change(4, "hot")]}
    )
    history.add("recovery", by="faults")
    return history, evidence()


def evidence(**changed: Any) -> Evidence:
    row = {"uuid": "img", "number": 5, "version": 3, "status": "active", "os_hash_value": HASH, "name": "c"}
    rows = [row, {"uuid": "reg", "number": 1, "version": 2, "name": "b"}, {"uuid": "hot", "number": 7, "version": 1}]
    found = Evidence(
        registry=[dict(one) for one in rows],
        zones={"ams": [dict(row)]},
        known=["hot"],
        changes=[change(1, "reg"), change(2, "reg", 2), change(3, "img") | {"name": "c"}, change(4, "hot")],
        digests={"a": {"9": "d"}, "b": {"9": "d"}},
        processes=["a", "b"],
    )
    found.zones["ams"] = list(found.registry)
    return Evidence(**{**vars(found), **changed})


def failing(checks: list[Check]) -> dict[str, Check]:
    return {check.name: check for check in checks if check.result != PASS and check.result != NOTHING}


def test_a_good_run_passes_every_check_and_every_check_had_something_to_verify() -> None:
    checks = check_run(*(part if isinstance(part, Evidence) else part.operations for part in good()))  # type: ignore[arg-type]
    assert failing(checks) == {}
    assert [check.name for check in checks if check.result == NOTHING] == []
    assert overall(checks) == PASS


def with_history(add: Callable[[HistoryBuilder], object]) -> Callable[[], Run]:
    def made() -> Run:
        history, found = good()
        add(history)
        return history, found

    return made


def with_evidence(**changed: Any) -> Callable[[], Run]:
    return lambda: (good()[0], evidence(**changed))


def changed_feed(**answered: Any) -> Callable[[], Run]:
    return with_history(
        lambda history: history.add("feed", consumer="d", after="1.0", answered={"until": "1.4", **answered})
    )


ZONE_LOST = "the final state has each write that a zone acknowledged"
COMMITTED = "the changefeed has each write that the registry acknowledged"
ALL = [change(1, "reg"), change(2, "reg", 2), change(3, "img") | {"name": "c"}, change(4, "hot")]
OWN, BACK, CUT, STALE, FEED, PRIVATE = (
    "clients read their own writes",
    "reads at a gateway are monotonic",
    "partitioned zones serve requests",
    "reported staleness is correct",
    "the changefeed is complete and in order",
    "clients get exactly the access that they were granted",
)

BAD: dict[str, tuple[str, Callable[[], Run]]] = {
    "a stale read of a register": (
        "registers are linearizable",
        with_history(lambda s: s.add("write", uuid="hot", value="y", answered={"version": 2}).read(1, "x", uuid="hot")),
    ),
    "a lost update at the registry": (
        "images at the registry are linearizable",
        with_history(lambda s: s.add("update", uuid="reg", set={"name": "z"}, base=2, answered={"version": 3}).add(
            "update", uuid="reg", set={"name": "y"}, base=2, answered={"version": 3})),
    ),
    "IDs allocated twice": (
        "IDs are allocated in order",
        with_history(lambda s: s.add("allocate", answered={"first": 15, "last": 30})),
    ),
    "IDs that a client has discarded": (
        "IDs are allocated in order",
        with_history(lambda s: s.add("allocate", "fail", answered={"code": "ids_went_back"})),
    ),
    "a vanished write": (ZONE_LOST, with_evidence(registry=evidence().registry[1:])),
    "a phantom": (
        "no image exists without a request",
        with_evidence(registry=[*evidence().registry, {"uuid": "ghost", "number": 70}]),
    ),
    "a number given twice": (
        "image numbers are unique",
        with_evidence(registry=[*evidence().registry[:2], {"uuid": "hot", "number": 5, "version": 1}]),
    ),
    "a retry that applied again": (
        "retries return the first result",
        with_history(lambda s: s.add("create", uuid="reg", key="k1", answered={"number": 2, "version": 1})),
    ),
    "a write applied twice": (
        "no write applies twice",
        with_evidence(changes=[*ALL, change(5, "reg", 3)]),
    ),
    "a write that never applied": (COMMITTED, with_evidence(changes=[ALL[0], *ALL[2:]])),
    "a write whose revision another one has got": (
        COMMITTED,
        with_history(lambda s: s.add("write", uuid="hot", value="y", answered={"version": 2, "committed": "1.2"})),
    ),
    "a vanished write of the registry": (
        "the final state has each write that the registry acknowledged",
        with_evidence(registry=evidence().registry[::2]),
    ),
    "a bounded read that is older than its bound": (
        "registers are linearizable",
        with_history(lambda s: s.write("y", 2, uuid="hot").read(1, "x", uuid="hot", max_staleness_s=0.9)),
    ),
    "a zone that has missed an update": (
        "each zone lists what the registry has",
        with_evidence(zones={"ams": [row | {"name": "old"} for row in evidence().registry]}),
    ),
    "a zone that has missed a delete": (
        "each zone lists what the registry has",
        with_evidence(zones={"ams": [*evidence().registry, {"uuid": "gone", "number": 9}]}),
    ),
    "a write that was parked without a conflict": (
        "only conflicting writes are parked",
        with_evidence(parked=[{"uuid": "img", "op": "update_image", "set": {"name": "c"}, "data": [], "reason": "x"}]),
    ),
    "a share that the registry lacks": (
        ZONE_LOST, with_evidence(registry=[row | {"members": {}} for row in evidence().registry]),
    ),
    "an own upload unseen": (
        OWN, with_history(lambda s: at_gateway(s, "download", FAIL, uuid="img", answered={"code": 204})),
    ),
    "data that stay unreadable": (
        ZONE_LOST, with_history(lambda s: at_gateway(s, "download", FAIL, uuid="img", zone="fra", final=True)),
    ),
    "an active image with a part of an upload": (
        "image data are unchanged",
        with_evidence(registry=[row | {"os_hash_value": OTHER_HASH} for row in evidence().registry]),
    ),
    "an own create unseen": (
        OWN, with_history(lambda s: at_gateway(s, "get", uuid="img", answered={"found": False})),
    ),
    "an own update unseen": (
        OWN,
        with_history(lambda s: at_gateway(s, "get", uuid="img", answered={"found": True, "attributes": {"name": "a"}})),
    ),
    "an own delete unseen": (
        OWN,
        with_history(lambda s: at_gateway(at_gateway(s, "delete", uuid="img"), "get", uuid="img",
                                        answered={"found": True})),
    ),
    "a gateway that goes back": (BACK, with_history(lambda s: at_gateway(s, "list", answered={"revision": "1.1"}))),
    "an echoed revision ignored": (
        BACK, with_history(lambda s: at_gateway(s, "list", zone="fra", after="1.2", answered={"revision": "1.1"})),
    ),
    "a revision without its image": (
        "reads show the revision that they demand",
        with_history(lambda s: s.add("get", uuid="img", gateway="lon-1", after="1.3", answered={"found": False})),
    ),
    "a refusal while cut off": (
        CUT, with_history(lambda s: at_gateway(s, "list", FAIL, at=20.0, answered={"code": 503})),
    ),
    "no answer while cut off": (
        CUT, with_history(lambda s: at_gateway(s, "list", INFO, at=20.0, answered={"gave_up": 30.0})),
    ),
    "a slow answer while cut off": (CUT, with_history(lambda s: at_gateway(s, "list", at=20.0, took=9.0))),
    "a staleness that is a lie": (
        STALE, with_history(lambda s: s.add("list", at=50.0, answered={"revision": "1.1", "staleness_s": 40.0})),
    ),
    "a feed out of order": (FEED, changed_feed(changes=[ALL[1], ALL[0], ALL[2], ALL[3]])),
    "a feed that skips": (FEED, changed_feed(changes=[ALL[0], ALL[2], ALL[3]])),
    "a feed that repeats": (FEED, changed_feed(changes=[ALL[0], ALL[0], *ALL[1:]])),
    "a feed with another content": (FEED, changed_feed(changes=[change(1, "reg", 9), *ALL[1:]])),
    "a feed with what nobody wrote": (FEED, changed_feed(changes=[*ALL[:3], change(4, "hot", 1), change(5, "ghost")])),
    "a feed that does not go on where it was": (
        FEED,
        with_history(lambda s: s.add("feed", consumer="c", after="1.3",
                                   answered={"until": "1.4", "changes": [ALL[3]]})),
    ),
    "a filter that lets others' images through": (
        FEED,
        with_history(lambda s: s.add("feed", consumer="e", after="1.0", wanted="other",
                                   answered={"until": "1.4", "changes": [ALL[0]]})),
    ),
    "digests that differ": (
        "all peers hold the same state", with_evidence(digests={"a": {"9": "d"}, "b": {"9": "e"}}),
    ),
    "a peer without a digest": ("all peers hold the same state", with_evidence(digests={"a": {"9": "d"}})),
    "a tenant that sees what is not shared": (PRIVATE, with_history(lambda s: show_as(s, "third", {}))),
    "a tenant that sees what is not shared any more": (
        PRIVATE, with_history(lambda s: show_as(at_gateway(s, "unshare", uuid="img", tenant="spy"), "spy", {})),
    ),
    "a tenant that does not see what is shared": (
        "a gateway never returns to earlier access rights", with_history(lambda s: show_as(s, "spy", None)),
    ),
    "other data downloaded": (
        "image data are unchanged",
        with_history(lambda s: at_gateway(s, "download", uuid="img", answered={"sha512": OTHER_HASH})),
    ),
    "a zone that lacks an image": (
        "zones list all acknowledged images", with_evidence(zones={"ams": evidence().registry[1:]}),
    ),
    "a deleted image that is there": (
        ZONE_LOST,
        with_history(lambda s: at_gateway(s, "delete", uuid="img", zone="fra")),
    ),
    "a process that did not come back": (
        "no process ends, no client gives up, and the cluster settles",
        with_evidence(troubles=["b is not ready after 60 s"]),
    ),
    "a fault after which a process is not ready": (
        "all processes recovered after healing",
        with_history(lambda s: s.add("recovery", FAIL, by="faults", answered={"problem": "b is not ready"})),
    ),
    "a create that was refused for its own UUID": (
        "a create that a gateway resends gets its first result",
        with_evidence(parked=[{"uuid": "img", "op": "create_image", "set": {}, "data": [], "reason": "uuid_taken"}]),
    ),
}  # fmt: skip


@pytest.mark.parametrize("what", BAD)
def test_each_known_bad_run_is_rejected_for_what_is_bad(what: str) -> None:
    name, made = BAD[what]
    history, found = made()
    checks = check_run(history.operations, found)
    assert name in failing(checks), failing(checks)
    check = failing(checks)[name]
    assert check.shown or check.unknown


def parked(uuid: str, op: str = "update_image", **values: Any) -> ParkedWrite:
    return {"uuid": uuid, "op": op, "set": values, "data": [], "reason": "session_lost"}


def roll_back(history: HistoryBuilder) -> None:
    """Add the fault after which ams-1 may park writes without a conflict."""
    history.add("fault", by="faults", at=100.0, name="rolled-back-zone", down=["ams-1"])


@pytest.mark.parametrize("change_of", [FAIL, INFO])
def test_a_parked_write_is_neither_lost_nor_unexplained(change_of: str) -> None:
    history, found = good()
    at_gateway(history, "create", uuid="taken", at=60.0, answered={"number": 8})
    at_gateway(history, "update", change_of, uuid="taken", at=62.0, set={"name": "x"})
    found.zones["ams"] = [*found.zones["ams"], {"uuid": "taken", "number": 8}]
    assert ZONE_LOST in failing(check_run(history.operations, found))
    found.parked = [parked("taken", name="x")]
    assert ZONE_LOST in failing(check_run(history.operations, found))
    found.parked.append(parked("taken", "create_image"))
    roll_back(history)
    assert failing(check_run(history.operations, found)) == {}


def lost_besides(writes: list[ParkedWrite], kind: str, name: str | None, **asked: Any) -> bool:
    """Whether an acknowledged write is missed. The registry has its image with `name`, or lacks it."""
    history, _ = good()
    at_gateway(history, "create", uuid="new", at=60.0, answered={"number": 8})
    history.add(kind, uuid="new", at=62.0, **asked)
    operations = [operation for operation in history.operations if operation.value("uuid") == "new"]
    registry = [{"uuid": "new", "number": 8, "name": name, "status": "queued"}] if name else []
    return not check_acknowledged(operations, registry, parked=writes).ok


@pytest.mark.parametrize(
    ("kind", "asked", "write"),
    [
        ("update", {"set": {"name": "x"}, "gateway": "ams-1"}, parked("new", name="x")),
        ("upload", {"sha512": "ab"}, parked("new") | {"data": ["ab"]}),
        ("delete", {"gateway": "ams-1"}, parked("new", "delete_image")),
    ],
)
def test_a_parked_write_excuses_no_other_write_of_its_image(kind: str, asked: Any, write: ParkedWrite) -> None:
    assert lost_besides([parked("new", "create_image"), parked("new", name="y")], kind, "first", **asked)
    assert not lost_besides([write], kind, "first", **asked)


def test_a_parked_create_excuses_no_image_that_another_zone_has_changed() -> None:
    assert lost_besides([parked("new", "create_image")], "update", None, set={"name": "x"}, gateway="elsewhere")


@pytest.mark.parametrize(("reason", "may_be_applied"), [("session_lost", True), ("conflict", False)])
def test_a_write_that_was_parked_as_a_conflict_is_not_in_the_registry(reason: str, may_be_applied: bool) -> None:
    history, found = good()
    at_gateway(history, "update", uuid="img", at=60.0, set={"name": "x"})
    found.registry = [{**image, "name": "x"} if image["uuid"] == "img" else image for image in found.registry]
    found.zones = {"ams": found.registry}
    found.parked = [parked("img", name="x") | {"reason": reason}]
    roll_back(history)
    assert (failing(check_run(history.operations, found)) == {}) == may_be_applied


def test_an_own_write_that_was_parked_may_be_unseen_but_its_image_may_not() -> None:
    history, found = good()
    at_gateway(history, "get", uuid="img", answered={"found": True, "attributes": {"name": "older"}})
    roll_back(history)
    found.parked = [parked("img", name="another")]
    assert OWN in failing(check_run(history.operations, found))
    found.parked = [parked("img", name="c")]
    assert failing(check_run(history.operations, found)) == {}
    at_gateway(history, "get", uuid="img", answered={"found": False})
    assert OWN in failing(check_run(history.operations, found))


def test_a_request_to_an_isolated_gateway_that_was_killed_proves_nothing() -> None:
    history, found = good()
    history.add("fault", by="faults", at=19.0, took=3.0, down=["ams-1"])
    at_gateway(history, "list", INFO, at=20.0, answered={"gave_up": 25.0})
    assert failing(check_run(history.operations, found)) == {}


def test_a_read_that_admits_to_be_older_than_the_write_is_accepted() -> None:
    history, found = good()
    history.add("list", at=50.0, answered={"revision": "1.1", "staleness_s": 47.0})
    assert failing(check_run(history.operations, found)) == {}


def test_a_bounded_read_may_miss_a_write_within_its_bound() -> None:
    history, found = good()
    history.write("y", 2, uuid="hot").read(1, "x", uuid="hot", max_staleness_s=1.1)
    found.changes.append(change(5, "hot", 2))
    assert failing(check_run(history.operations, found)) == {}


def test_a_write_in_a_queue_that_has_not_drained_is_undecided_and_not_lost() -> None:
    history, found = good()
    at_gateway(history, "create", uuid="pending", answered={"number": 8})
    found.lagging = ["ams-1"]
    assert {check.result for check in failing(check_run(history.operations, found)).values()} == {"unknown"}


@pytest.mark.parametrize("what", sorted(BAD.keys() - {"a phantom", "digests that differ", "a peer without a digest"}))
def test_each_violation_names_few_operations(what: str) -> None:
    name, made = BAD[what]
    history, found = made()
    first = failing(check_run(history.operations, found))[name].shown[0]
    is_without_request = what in ("a process that did not come back", "a zone that has missed a delete")
    assert len(first.operations) in ((0,) if is_without_request else (1, 2, 3))


def test_the_feed_of_a_tenant_has_the_public_images_of_others() -> None:
    history, found = good()
    public: ImageChange = {**change(5, "odd", owner="other"), "public": True}
    found = evidence(changes=[*found.changes, public])
    history.add("feed", consumer="t", after="1.4", wanted="demo", answered={"until": "1.5", "changes": [public]})
    assert failing(check_run(history.operations, found)) == {}
    history.add("feed", consumer="u", after="1.4", wanted="demo", answered={"until": "1.5", "changes": []})
    assert [*failing(check_run(history.operations, found))] == [FEED]


def test_nothing_to_check_is_not_a_pass() -> None:
    checks = check_run([], Evidence())
    assert {check.result for check in checks if check.name.startswith("registers")} == {NOTHING}
    assert overall([check for check in checks if check.name.startswith("registers")]) == NOTHING


def test_a_run_is_checked_again_from_its_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log = History(tmp_path / run_checks.HISTORY_FILE)
    log.ok(log.invoke("client", "create", uuid="one"), number=1, version=1)
    log.close()
    Evidence(registry=[{"uuid": "one", "number": 1, "version": 1}]).save(tmp_path)
    assert run_checks.main([str(tmp_path)]) == 0
    assert capsys.readouterr().out.splitlines()[-1] == "verdict: pass"
    Evidence().save(tmp_path)
    assert run_checks.main([str(tmp_path)]) == 1
    output = capsys.readouterr().out
    assert output.splitlines()[-1] == "verdict: FAIL"
    assert "image one was acknowledged" in output
    (tmp_path / run_checks.EVIDENCE_FILE).write_text("{")
    assert run_checks.main([str(tmp_path)]) == 2


@pytest.mark.parametrize(
    ("crashed", "shown_at", "read_at", "holds"),
    [
        (["ams-1"], 97.0, 105.0, True),
        (["ams-1"], 97.0, 115.0, True),
        (["ams-1"], 90.0, 105.0, False),
        (["ams-1"], 90.0, 115.0, False),
        (["ams-1"], 95.0, 98.0, False),
        (["ams-1"], 115.0, 120.0, False),
        (["fra-1"], 97.0, 115.0, False),
        ([], 97.0, 115.0, False),
    ],
)
def test_only_a_crash_may_undo_a_revision_and_only_a_recent_one(crashed, shown_at, read_at, holds):
    history = HistoryBuilder()
    history.add("fault", at=100.0, took=9.0, down=["ams-1", "fra-1"], crashed_gateways=crashed)
    history.add("healing", at=109.0)
    at_gateway(history, "list", at=shown_at, answered={"revision": "1.2"})
    at_gateway(history, "list", at=read_at, answered={"revision": "1.1"})
    assert (check_monotonic(history.operations).violations == 0) is holds


@pytest.mark.parametrize(
    ("is_deleted", "revision", "allowed"),
    [
        (False, 1, {None, "first", "second"}),
        (False, 2, {"first", "second"}),
        (False, 3, {"first", "second"}),
        (False, 4, {"second"}),
        (True, 4, {"second", None}),
        (True, 6, {None}),
    ],
)
def test_a_read_that_demands_a_revision_shows_no_older_image(is_deleted, revision, allowed):
    changes = [change(2, "img") | {"name": "first"}, change(3, "other"), change(4, "img", 2) | {"name": "second"}]
    if is_deleted:
        changes.append(change(6, "img", 3))

    def holds(name):
        shown = {"found": True, "attributes": {"name": name}} if name else {"found": False}
        history = at_gateway(HistoryBuilder(), "get", uuid="img", after=f"1.{revision}", answered=shown)
        return check_requested_revisions(history.operations, changes).violations == 0

    assert set(filter(holds, (None, "first", "second"))) == allowed
