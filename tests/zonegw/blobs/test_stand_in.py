"""A predecessor stands in only on positive evidence."""

import pytest

from zonegw.blobs.stand_in import Former, Rival, decide

NAME = "CentOS 7"
ARM = {"hw_architecture": "aarch64"}


def image(uuid, name, **attributes):
    offered = {"status": "active", "visibility": "public", "os_hidden": False, "properties": {}}
    return {"uuid": uuid, "name": name, "owner": "ops", "home_zone": "fra", "created_at": 1} | offered | attributes


def former(name=f"{NAME} (1)", *, is_recent=True, **attributes):
    row = {"uuid": "old", "name": NAME, "owner": "ops", "is_recent": is_recent}
    return Former(row, image("old", name, **attributes), is_allowed=True, is_held=True, is_awaited=True)


def rival(name=NAME, *, is_held=False, **attributes):
    return Rival(image("new", name, **attributes), is_held)


OLD = former()
DATED = rival(f"{NAME} (2)")
CASES = {
    "an active successor lacks its data": (OLD, [rival()], "stands_in"),
    "it is hidden after the swap": (former(os_hidden=True), [rival()], "stands_in"),
    "only another architecture has arrived": (OLD, [rival(is_held=True, properties=ARM), rival()], "stands_in"),
    "another property states the architecture": (
        former(properties={"architecture": "AArch64"}),
        [rival(properties=ARM)],
        "stands_in",
    ),
    "nothing prefetches": (OLD._replace(is_awaited=False), [rival()], "on_demand"),
    "its state is unknown": (OLD._replace(image=None), [rival()], "state_unknown"),
    "it is withdrawn": (OLD._replace(is_allowed=False), [rival()], "withdrawn"),
    "its data are missing": (OLD._replace(is_held=False), [rival()], "not_held"),
    "the successor is here": (OLD, [rival(is_held=True)], "arrived"),
    "the successor is queued": (OLD, [rival(status="queued"), DATED], "uploading"),
    "the successor is deactivated": (OLD, [rival(status="deactivated"), DATED], "no_successor"),
    "another architecture has the name": (OLD, [rival(properties=ARM)], "no_successor"),
    "another owner has the name": (OLD, [rival(owner="vendor"), DATED], "no_successor"),
    "between the renames": (OLD, [DATED], "swap"),
    "between the renames, beside another architecture": (OLD, [rival(properties=ARM), DATED], "swap"),
    "the grace is over": (former(is_recent=False), [DATED], "no_successor"),
    "it is only renamed": (OLD, [Rival(OLD.image, True)], "no_successor"),
    "it is renamed and hidden": (former(os_hidden=True), [DATED], "no_successor"),
    "the dated build is queued": (OLD, [rival(f"{NAME} (2)", status="queued")], "no_successor"),
    "the dated build is for ARM": (OLD, [rival(f"{NAME} (2)", properties=ARM)], "no_successor"),
    "another image has a similar name": (OLD, [rival(f"{NAME} minimal")], "no_successor"),
    "it is retired beside its dated builds": (former(f"{NAME} (end of life)"), [DATED], "no_successor"),
    "it gets an unrelated name": (former("retired"), [DATED], "no_successor"),
    "old and new are swapped": (former(f"{NAME}-old"), [rival(f"{NAME}-new")], "swap"),
    "a name is merely longer": (OLD, [rival(f"{NAME}0")], "no_successor"),
}


@pytest.mark.parametrize(("earlier", "rivals", "verdict"), CASES.values(), ids=CASES)
def test_the_verdict_follows_from_the_evidence(earlier, rivals, verdict):
    assert decide([earlier], rivals, "edge").verdict == verdict


def test_an_older_build_bridges_the_swap_of_a_build_that_never_arrived():
    assert decide([OLD._replace(is_held=False), former(is_recent=False)], [DATED], "edge").verdict == "swap"
