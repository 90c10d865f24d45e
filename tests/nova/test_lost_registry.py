"""A zone and the registry are lost together, with a running Nova."""

import json
import shutil

import pytest

from ops.cloud.cloud import HOME, OTHER
from ops.cloud.opening import IMAGE
from ops.cloud.user import until
from tests.harness.nova.marks import MARKS
from tests.harness.nova.operators import Operator, console

pytestmark = [*MARKS, pytest.mark.release]


def test_last_nights_backup_boots_after_the_registry_is_restored_from_the_day_before(cloud, alice, tmp_path):
    home, other, cluster = Operator(cloud, HOME), Operator(cloud, OTHER), cloud.cluster
    peer, file = cluster.wiring.peer_dir("a"), tmp_path / "registry.backup"
    cloud.raftreg(f"rule set backups --property image_type=backup --from {HOME} --to {OTHER}")
    alice.boot("web", IMAGE)
    home.outcomes("backup --keep 1")
    other.wait_safe(1)
    cluster.raftreg("backup", "create", file, "--config", peer)
    monday = alice.report("web")
    until("records that the first backup lacks", lambda: alice.report("web").wrote > monday.wrote + 2)
    tuesday = alice.report("web")
    last_night = home.outcomes("backup --min-age 0 --keep 1")["web"]["backup"]
    until("the rotation", lambda: [image["id"] for image in other.all_backups()] == [last_night])
    other.wait_safe(1)

    cloud.destroy(HOME)
    cluster.kill("a")
    shutil.rmtree(peer / "store")
    cluster.raftreg("restore", file, peer, "--yes", "--offline")
    cluster.start_and_wait("a")
    until("the zone to compare its copies", lambda: cloud.status(OTHER).get("unregistered_images") == 1)

    restored = other.outcomes(f"restore --from {HOME}")["web"]
    assert (restored["result"], restored["backup"]) == ("restored", last_night)
    assert console(other, restored["new_server"]).continues(tuesday)

    (server,) = json.loads(cloud.raftreg(f"zone retire {HOME} --new-home {OTHER} --force --yes --json"))["servers"]
    assert (server["name"], server["copy"]["uuid"], server["restorable"]) == ("web", last_night, True)
