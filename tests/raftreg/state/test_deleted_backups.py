"""The backups of deleted servers: the space that they take, and what is left after their expiry."""

import pytest

from raftreg.model.server_description import described
from raftreg.state.encoding.tables import SERVERS, prefix_end
from raftreg.state.servers import retained_copies
from raftreg.state.servers.report import Report, Selection
from raftreg.state.steps import finish
from raftreg.state.validators.values import NUMBER_MAX
from tests.harness.state.servers import ADMIN, HOUR_US, backup, finding, life, listed, naming
from tests.harness.state_life import delete, update

__all__ = ["life"]  # a fixture


def note(life, number, server):
    life.ok(update(number, set={"properties.server_deleted": described(server, 1e9)}, actor=ADMIN))


def space(life, **selection):
    total = finish(Report(lambda: life.view, life.now_us, Selection(**selection)).sums()).get("deleted_backups")
    return total and (total["images"], total["size"], total["copies_size"])


def test_the_totals_follow_deletion_return_and_expiry_for_each_filter(life):
    backup(life, "live", to=["ams"], size=1000)
    old = backup(life, "web", to=["ams"], size=1)
    new = backup(life, "web", size=20)
    other = backup(life, "db", to=["ams"], size=300, owner="q")
    assert space(life) is None
    note(life, new, "web")
    note(life, other, "db")
    assert space(life) == space(life, zones=["fra"]) == (3, 321, 301)
    assert (space(life, project="p"), space(life, states=["safe"])) == ((2, 21, 1), None)
    assert sorted(server["deleted_backups"]["size"] for server in listed(life, states=["deleted"])) == [21, 300]
    life.ok(delete(old))
    assert space(life) == (2, 320, 300)
    note(life, new, "web exists")
    assert space(life) == (1, 300, 300)
    life.ok({"op": "forget_servers", "servers": [{"server": "db", "project": "q"}]})
    assert space(life) is None


def test_huge_sizes_stop_at_the_highest_exact_number(life):
    for server in ("web", "db"):
        note(life, backup(life, server, size=NUMBER_MAX, owner=server), server)
    assert space(life) == (2, NUMBER_MAX, 0)


def second_disk(life):
    """Add the image of a volume without its root disk, like that which a rotation keeps for a detached volume."""
    made = described("web", (life.now_us + HOUR_US) / 1e6)
    return backup(life, to=["ams"], properties={"server_described": made, "server_point": made, "server_disk": "2/2"})


@pytest.mark.parametrize("is_volume_older", [False, True])
def test_an_expired_server_leaves_no_row_even_if_its_last_image_is_a_single_volume(life, is_volume_older):
    def server_rows():
        return {key for key, _ in life.view.scan(SERVERS, prefix_end(SERVERS))}

    before = server_rows()
    if is_volume_older:
        volume = second_disk(life)
        root = backup(life, to=["ams"], properties=naming(life, "web"))
    else:
        root = backup(life, to=["ams"], properties=naming(life, "web"))
        volume = second_disk(life)
    finding(life, "web", "deleted")
    for number in (root, volume):
        note(life, number, "web")
    life.ok(delete(root))
    assert retained_copies.is_last(life.view, "ams", root)
    life.ok(delete(volume))
    assert not retained_copies.is_last(life.view, "ams", root)
    life.ok({"op": "confirm_deletions", "zone": "ams", "numbers": [root, volume]})
    assert server_rows() == before
