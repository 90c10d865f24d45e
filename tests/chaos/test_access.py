"""The checker of access rejects each leak and each return to earlier rights, and accepts lag and unknown outcomes."""

from __future__ import annotations

import json
import random
import re
from dataclasses import asdict
from typing import Any

import pytest

from chaos.checker.access_model import Access, Caller, after, expected, is_refetchable
from chaos.checker.history import FAIL, INFO, OK
from chaos.checker.validators.access import check_access
from chaos.checker.verdict import VIOLATED, decide
from chaos.checkout import ROOT
from chaos.workloads.access_requests import FORBIDDEN, READS
from tests.chaos.history_builder import HistoryBuilder

HOME, AWAY = "ams-1", "fra-1"
ALICE, BOB, CAROL = map(Caller, ("alice", "bob", "carol"))
READER, ADMIN, NOBODY = Caller("alice", "reader"), Caller("admin", "admin"), Caller(None, "missing")
SEEN: dict[str, Any] = {}
DATA = {"data": "its own"}
LISTED, NOT_LISTED = {"is_listed": True}, {"is_listed": False}
LEAK, WENT_BACK, BOTH = ["P8"], ["P7"], ["P7", "P8"]


class Story(HistoryBuilder):
    """A history of one image with data, which alice owns at HOME."""

    def __init__(self, visibility: str = "shared") -> None:
        super().__init__()
        self.change("create", access={"owner": "alice", "visibility": visibility}).change("upload")

    def change(self, kind: str, outcome: str = OK, **values: Any) -> Story:
        self.add(kind, outcome, **{"uuid": "img", "gateway": HOME} | values)
        return self

    def share(self, status: str = "pending", project: str = "bob") -> Story:
        return self.change("share", tenant=project, status=status)

    def unshare(self, outcome: str = OK, **more: Any) -> Story:
        return self.change("unshare", outcome, tenant="bob", **more)

    def set(self, **values: str) -> Story:
        return self.change("update", set=values)

    def get(self, caller: Caller, shown: Any, gateway: str = HOME, right: str = "show", **more: Any) -> Story:
        answered = {"shown": shown, "refusal": more.pop("refusal", "404"), "others": more.pop("others", {})}
        asked = {"gateway": gateway, "route": right, "right": right, "filter": {}, **asdict(caller), **more}
        return self.change("access", answered=answered, **asked)

    def fault(self, name: str) -> Story:
        self.add("fault", name=name)
        return self

    def violated(self, **more: Any) -> list[str]:
        return decide(check_access(self.operations, **more)).having(VIOLATED)


def shared(status: str = "pending") -> Story:
    return Story().share(status)


def withdrawn_away() -> Story:
    """Return a history in which AWAY has shown both the share and its end."""
    return shared().get(BOB, SEEN, AWAY).unshare().get(BOB, None, AWAY)


def restored(story: Story) -> Story:
    return story.fault("restore").fault("kill")


BAD = {
    "a stranger sees a private image": (LEAK, Story("private").get(CAROL, SEEN)),
    "a stranger sees a shared image in another zone": (LEAK, shared().get(CAROL, SEEN, AWAY)),
    "a client without a token sees a public image": (LEAK, Story("public").get(NOBODY, SEEN)),
    "a member sees the image before the share": (LEAK, Story().get(BOB, SEEN, AWAY).share()),
    "a refused share has an effect": (LEAK, Story().change("share", FAIL, tenant="bob").get(BOB, SEEN)),
    "a member sees an image that became private": (BOTH, shared().set(visibility="private").get(BOB, SEEN)),
    "a former owner sees the image": (BOTH, Story().set(owner="carol").get(ALICE, SEEN)),
    "a deleted image is downloaded": (BOTH, Story("public").change("delete").get(BOB, DATA, right="download")),
    "a deactivated image is downloaded": (BOTH, Story().set(status="deactivated").get(ALICE, DATA, right="download")),
    "a reader downloads": (LEAK, Story().get(READER, DATA, right="download")),
    "a download has other data": (LEAK, Story().get(ALICE, {"data": "other bytes"}, right="download")),
    "a member sees another member": (
        LEAK,
        shared().share(project="carol").get(BOB, {"member_ids": ["bob", "carol"]}, right="members-v1"),
    ),
    "a member sees the server's record": (LEAK, shared().get(BOB, {"has_server_record": True})),
    "a member finds an image by the server's record": (
        LEAK,
        shared("accepted").get(BOB, LISTED, right="list", filter={"by_server_record": True}),
    ),
    "a member sees the owner's task": (LEAK, shared().get(BOB, {"has_foreign_tasks": True}, right="tasks")),
    "a list has a pending share": (LEAK, shared().get(BOB, LISTED, right="list")),
    "a list has a community image unasked": (LEAK, Story("community").get(BOB, LISTED, right="list")),
    "a list lacks an accepted share": (WENT_BACK, shared("accepted").get(BOB, NOT_LISTED, right="list")),
    "a list has a further, hidden image": (LEAK, Story().get(BOB, SEEN, right="list", others={"img": LISTED})),
    "a list has another workload's private image": (
        LEAK,
        Story().get(BOB, SEEN, right="list", others={"x": LISTED | {"owner": "demo", "is_public": False}}),
    ),
    "a project lists another's shares": (LEAK, shared().get(CAROL, LISTED, right="shared-with", member="bob")),
    "a hidden image is a marker": (LEAK, Story().get(BOB, SEEN, right="marker")),
    "a hidden image is a marker after its delete": (LEAK, Story().change("delete").get(BOB, SEEN, right="marker")),
    "a member writes": (LEAK, shared().get(BOB, SEEN, right="change")),
    "a reader writes": (LEAK, Story().get(READER, SEEN, right="change")),
    "an owner accepts for its member": (LEAK, shared().get(ALICE, SEEN, right="accept", member="bob")),
    "an owner publishes": (LEAK, Story().get(ALICE, SEEN, right="publish")),
    "a refusal reveals that the image exists": (
        LEAK,
        Story().get(BOB, None, refusal="403").change("delete").get(BOB, None, refusal="404"),
    ),
    "a share returns at home": (BOTH, shared().unshare().get(BOB, SEEN)),
    "a share returns in another zone": (BOTH, withdrawn_away().get(BOB, SEEN, AWAY)),
    "a share returns on another route": (BOTH, withdrawn_away().get(BOB, DATA, AWAY, "download")),
    "a share returns after its owner saw the end": (
        BOTH,
        shared().get(BOB, SEEN, AWAY).unshare().get(ALICE, {"members": {}}, AWAY, "members").get(BOB, SEEN, AWAY),
    ),
    "a former owner returns in another zone": (
        BOTH,
        Story("private").set(owner="carol").get(ADMIN, {"owner": "carol"}, AWAY).get(ALICE, SEEN, AWAY),
    ),
    "an unshare of unknown outcome is undone": (BOTH, shared().unshare(INFO).get(BOB, None).get(BOB, SEEN)),
    "an unshare never arrives": (BOTH, shared().unshare().get(BOB, SEEN, AWAY, final=True)),
    "a share returns after a restore": (BOTH, restored(withdrawn_away()).get(BOB, SEEN, AWAY)),
    "a stranger sees the image after a restore": (LEAK, restored(shared()).get(CAROL, SEEN, AWAY)),
}

GOOD = {
    "another zone lags": shared().get(ALICE, None, AWAY).unshare().get(BOB, SEEN, AWAY).get(BOB, None, AWAY),
    "an unshare of unknown outcome applies late": shared().unshare(INFO).get(BOB, SEEN).get(BOB, None),
    "an unshare of unknown outcome never applies": shared().unshare(INFO).get(BOB, SEEN, AWAY, final=True),
    "a read overlaps the unshare": shared().unshare(at=10.0, took=5.0).get(BOB, SEEN, at=14.0, took=5.0),
    "two reads overlap": shared().get(BOB, SEEN, AWAY).unshare().get(BOB, None, AWAY, took=9.0).get(BOB, SEEN, AWAY),
    "the image is shared again": withdrawn_away().share().get(BOB, SEEN, AWAY),
    "a crash undoes the delete of a private image": (
        Story().get(ALICE, SEEN, AWAY).change("delete").get(ALICE, None, AWAY).get(ALICE, SEEN, AWAY)
    ),
    "the home zone refuses data that a lagging zone still offers": (
        shared().get(BOB, SEEN, AWAY).change("delete").get(BOB, None, AWAY, "download").get(BOB, SEEN, AWAY)
    ),
    "a deleted image is still a marker": shared().change("delete").get(BOB, SEEN, right="marker"),
    "an administrator downloads a deactivated image": Story()
    .set(status="deactivated")
    .get(ADMIN, DATA, HOME, "download"),
    "a restore loses a share for a while": restored(shared().get(BOB, SEEN, AWAY)).get(BOB, None, AWAY),
    "a list ends before the image after a restore": restored(Story()).get(BOB, {}, right="list"),
    "a request gets no response": Story().change("access", INFO).change("access", FAIL),
}


@pytest.mark.parametrize("name", BAD)
def test_a_known_bad_history_violates_its_guarantees(name):
    guarantees, story = BAD[name]
    assert story.violated() == guarantees


@pytest.mark.parametrize("name", GOOD)
def test_a_correct_history_is_accepted(name):
    assert GOOD[name].violated() == []


@pytest.mark.parametrize(("returned", "violated"), [("1.19", []), ("1.20", BOTH)])
def test_a_gateway_must_show_a_withdrawal_once_it_has_returned_its_revision(returned, violated):
    story = shared().unshare()
    story.add("get", uuid="another image", gateway=AWAY, answered={"revision": returned})
    state = {"owner": "alice", "visibility": "shared", "status": "active"}
    changes = [
        {"uuid": "img", "revision": 10, "access": state | {"members": {"bob": "pending"}}},
        {"uuid": "img", "revision": 20, "access": state | {"members": {}}},
    ]
    assert story.get(BOB, SEEN, AWAY).violated(changes=changes) == violated


def test_only_images_whose_writes_a_rollback_may_have_parked_are_left_out():
    story = shared().unshare().get(BOB, SEEN)
    assert story.violated(parked=[{"uuid": "img"}]) == story.violated(parked=None) == BOTH
    story.fault("rolled-back-zone")
    assert story.violated(parked=[{"uuid": "another image"}]) == BOTH
    assert story.violated(parked=[{"uuid": "img"}]) == story.violated(parked=None) == []


@pytest.mark.parametrize("seed", range(30))
def test_a_gateway_that_lags_and_crashes_as_it_may_causes_no_alarm(seed):
    chance = random.Random(seed)
    writes = [
        *(("update", {"set": {"visibility": value}}) for value in ("private", "shared", "community", "public")),
        *(("update", {"set": {"status": value}}) for value in ("active", "deactivated")),
        *(("update", {"set": {"owner": value}}) for value in ("alice", "carol")),
        *((kind, {"tenant": "bob"}) for kind in ("share", "unshare")),
    ]
    story = Story()
    states = [Access(), Access("alice", "shared", {}, "queued"), Access("alice", "shared", {}, "active")]
    shown = 0
    for _ in range(200):
        drawn = chance.random()
        if drawn < 0.1:
            kind, values = chance.choice(writes)
            story.change(kind, **values)
            states.append(after(states[-1], kind, values))
        elif drawn < 0.2:
            shown = chance.randint(shown, len(states) - 1)
        elif drawn < 0.3 and shown and is_refetchable(states[shown - 1], states[shown]):
            shown -= 1
        else:
            caller = chance.choice((ALICE, BOB, CAROL, READER, ADMIN, NOBODY))
            route = chance.choice(READS)
            request = {"right": route.right, "filter": route.filter, "member": "bob"}
            story.get(caller, expected(states[shown], caller, request), AWAY, **request)
    assert story.violated() == []


def test_the_workload_tries_every_route_of_the_images_api_that_names_an_image():
    def pattern(path: str) -> str:
        return re.sub(r"\{\w+\}|\$\w+", "*", path.partition("?")[0])

    paths = json.loads((ROOT / "zonegw/api/openapi.json").read_text())["paths"]
    documented = {
        (method.upper(), pattern(path))
        for path, item in paths.items()
        for method in item.keys() - {"parameters"}
        if re.match(r"/v[12]/(images/|cache/.*\{|stores/|shared-images/)", path)
    }
    assert documented - {(route.method, pattern(route.path)) for route in (*READS, *FORBIDDEN)} == set()
