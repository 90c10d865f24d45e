"""What is left of a zone that is cut off from a central Keystone: only what Nova remembers of tokens."""

import time
from urllib.error import HTTPError

import pytest

from ops.cloud.cloud import HOME, Plan
from ops.cloud.identity import KeystoneLayout
from ops.cloud.opening import IMAGE
from ops.cloud.user import FLAVOR, User, until
from tests.harness.nova.marks import MARKS

pytestmark = [*MARKS, pytest.mark.release]

# Nova's default is 300.
TOKEN_CACHE_S = 45


@pytest.fixture(scope="module")
def plan():
    return Plan(KeystoneLayout.CENTRAL, nova={"keystone_authtoken": {"token_cache_time": TOKEN_CACHE_S}})


def assert_lacks_keystone(request, *arguments):
    with pytest.raises(HTTPError) as refusal:
        request(*arguments)
    with refusal.value as answer:
        assert answer.code == 503
        assert b"Keystone" in answer.read()


def test_nobody_logs_in_and_an_earlier_token_lasts_for_novas_token_cache_time(cloud, alice):
    alice.boot("web", IMAGE)
    alice.back_up("web", "monday")
    servers, web = f"{alice.nova.url}/servers", alice.server("web")["id"]
    (flavor,) = alice.ask(f"{alice.nova.url}/flavors")["flavors"]
    new_server = {
        "server": {"name": "db", "imageRef": alice.image(IMAGE)["id"], "flavorRef": flavor["id"], "networks": "none"}
    }

    def back_up(name):
        alice.ask(f"{servers}/{web}/action", {"createBackup": {"name": name, "backup_type": "daily", "rotation": 2}})

    # Two new tokens. Nova and the gateways see only one of them before the cut.
    unseen = User(cloud, HOME)
    unseen.log_in()
    alice.log_in()
    for _ in cloud.gateways(HOME):
        alice.image(IMAGE)
    alice.server("web")
    forgotten_at = time.monotonic() + TOKEN_CACHE_S
    cloud.cut(HOME)

    back_up("tuesday")
    assert_lacks_keystone(unseen.server, "web")
    for line in (f"server create --flavor {FLAVOR} --no-network --image {IMAGE} db", "server backup create web"):
        assert f"Unable to establish connection to {cloud.identity.urls[HOME]}" in alice.refusal(line)

    time.sleep(max(0, forgotten_at + 1 - time.monotonic()))
    assert_lacks_keystone(back_up, "wednesday")
    assert_lacks_keystone(alice.ask, servers, new_server)
    # The gateways still accept the token.
    until("the backup during the cut", lambda: alice.image("tuesday")["status"] == "active")

    cloud.heal()
    alice.settled("web")
    alice.back_up("web", "wednesday")
