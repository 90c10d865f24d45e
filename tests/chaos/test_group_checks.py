"""The checks of groups, with a correct run and with runs that have one violation each."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from chaos.checker.checks import Evidence, check_run
from chaos.checker.results import FAIL, PASS
from chaos.checker.validators.groups import GroupEvidence
from chaos.workloads.images_api import ApiResponse
from tests.chaos.history_builder import HistoryBuilder

HASH, PEERS = "5" * 128, ("a", "b", "c")
ROW = {"uuid": "img", "number": 5, "name": "n", "status": "active", "size": 1, "os_hash_value": HASH}
SAME, SERVED = "each zone lists what the registry has", "each gateway of a group serves all image data"
COPIES, KEPT = "files have their copies, and none is left over", "failovers lose no session"
VISIBLE, PARKED = "clients read their own writes", "only conflicting writes are parked"
Change = Callable[[HistoryBuilder, GroupEvidence], object]


def results(change: Change) -> dict[str, str]:
    history = HistoryBuilder()
    history.add("create", uuid="img", gateway="fra-1", answered={"number": 5})
    history.add("upload", uuid="img", gateway="fra-1", sha512=HASH)
    history.add("download", uuid="img", gateway="fra-1", answered={"sha512": HASH})
    group: GroupEvidence = {
        "zone": "fra", "gateway": "fra-1", "listings": {peer: [ROW] for peer in PEERS},
        "downloads": {peer: {"img": HASH} for peer in PEERS}, "files": {"a": {"k": HASH}, "b": {"k": HASH}, "c": {}},
        "parked": [], "sessions_lost": 0,
    }  # fmt: skip
    change(history, group)
    registered = ROW | {"locations": [{"zone": "fra", "key": "k", "sha512": HASH}]}
    evidence = Evidence(registry=[registered], groups=[group], parked=group.pop("parked"))
    return {check.name: check.result for check in check_run(history.operations, evidence)}


def park(_history: HistoryBuilder, group: GroupEvidence) -> None:
    group["parked"].append(
        {"uuid": "img", "op": "update_image", "set": {"name": "x"}, "data": [], "reason": "conflict"}
    )


def files(**held: dict[str, str]) -> Change:
    return lambda _, group: group.update({"files": {**group["files"], **held}})


VIOLATIONS: dict[str, tuple[str, Change]] = {
    "an old name": (SAME, lambda _, group: group["listings"].update(b=[ROW | {"name": "old"}])),
    "a missing image": ("zones list all acknowledged images", lambda _, group: group["listings"].update(c=[])),
    "a refused download": (SERVED, lambda _, group: group["downloads"]["c"].update(img="503")),
    "no download": (SERVED, lambda _, group: group["downloads"]["c"].clear()),
    "one copy": (COPIES, files(b={})),
    "a damaged third copy": (COPIES, files(c={"k": "other"})),
    "a file without an image": (COPIES, files(c={"left": HASH})),
    "a parked write": (PARKED, park),
    "a lost session": (KEPT, lambda _, group: group.update({"sessions_lost": 1})),
    "no data after an upload": (
        VISIBLE,
        lambda history, _: history.add("download", "fail", uuid="img", gateway="fra-1", answered={"code": 204}),
    ),
}


def test_a_correct_group_passes_each_of_its_checks() -> None:
    found = results(lambda _history, _group: None)
    assert FAIL not in found.values()
    assert {found[name] for name in (SAME, SERVED, COPIES, KEPT, VISIBLE)} == {PASS}


@pytest.mark.parametrize(("check", "change"), VIOLATIONS.values(), ids=VIOLATIONS.keys())
def test_a_violation_fails_its_check_and_no_other(check: str, change: Change) -> None:
    assert [name for name, result in results(change).items() if result == FAIL] == [check]


def test_a_write_of_another_zone_is_a_reason_to_park() -> None:
    def conflict(history: HistoryBuilder, group: GroupEvidence) -> None:
        history.add("update", uuid="img", gateway="ams-1", set={"name": "n"})
        park(history, group)

    assert results(conflict)[PARKED] == PASS


def test_only_a_gateway_can_say_that_a_503_had_no_effect() -> None:
    assert ApiResponse(503, {}, b"").is_indefinite
    assert not ApiResponse(503, {"X-Zonegw-State": "online"}, b"").is_indefinite
    assert ApiResponse(504, {"X-Zonegw-State": "online"}, b"").is_indefinite
