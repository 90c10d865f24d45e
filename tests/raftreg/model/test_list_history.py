"""Which lists of a restricted zone can be compared, so that the zone needs only their difference."""

import itertools

from raftreg.model.restrictions import NEVER_RESTRICTED, intersection, is_comparable, with_history

LISTS = (None, [], ["p"], ["q"], ["p", "q"])


def decisions(lists):
    history = [NEVER_RESTRICTED]
    for revision, projects in enumerate(lists, 1):
        history.append(with_history(history[-1], {"projects": projects, "epoch": 1, "revision": revision}))
    return history


def test_lists_are_comparable_only_if_their_common_projects_were_never_removed_between_them():
    for lists in itertools.product(LISTS, repeat=5):
        *earlier, new = decisions(lists)
        assert is_comparable(earlier[-1], new)
        for position, old in enumerate(earlier):
            common = intersection(old["projects"], new["projects"])
            if is_comparable(old, new):
                assert all(intersection(common, other["projects"]) == common for other in earlier[position:]), lists
            if new["narrowed"] <= old["revision"]:
                assert common == old["projects"], lists


def test_several_additions_and_then_removals_leave_lists_comparable():
    history = decisions([["p"], ["p", "q"], ["p", "q", "r"], ["q", "r"], ["r"]])
    assert is_comparable(history[1], history[-1])


def test_no_list_from_before_a_restore_is_comparable_with_a_later_one():
    old = decisions([["p"]])[-1]
    for restored, epoch in ((old, 3), (NEVER_RESTRICTED | {"projects": ["p"], "recovered": True}, 3)):
        new = with_history(restored, {"projects": ["p", "q"], "epoch": epoch, "revision": 9})
        assert not any(is_comparable(known, new) for known in (NEVER_RESTRICTED, old, restored))
