"""Files that are replaced through links, and the table of a declared gateway."""

import re
import shutil

import pytest

from raftreg import config as peer_config
from raftreg.offline import init
from tests.harness.gateway import settings
from zonegw.config.gateway import load
from zonegw.errors import ConfigError

GROUP = """
[group]
name = "a"
authority = "authority"
directory = "group"
raft_listen = "0.0.0.0:9390"
api_listen = "0.0.0.0:9391"
raft_peers = { a = "10.0.1.1:9390", b = "10.0.1.2:9390" }
api_peers = { a = "10.0.1.1:9391", b = "10.0.1.2:9391" }
"""


def gateway(directory):
    settings(directory)
    return "zonegw.toml", lambda file: load(file).auth.tokens_file


def peer(directory):
    plan = init.Plan([init.PlannedPeer("a", "127.0.0.1:1", "127.0.0.1:2")], declared=True)
    init.initialise(directory.with_name("cluster"), plan, offline=True)
    (directory.with_name("cluster") / "a").rename(directory)
    return "raftreg.toml", lambda file: peer_config.load(file).tls.cert


@pytest.mark.parametrize("program", [gateway, peer])
@pytest.mark.parametrize("link", ["..data", "current"])
def test_relative_paths_lead_to_the_new_files_after_a_link_is_turned(tmp_path, program, link):
    name, path_in = program(first := tmp_path / "..first")
    (tmp_path / link).symlink_to(first.name)
    for entry in first.iterdir():
        (tmp_path / entry.name).symlink_to(f"..data/{entry.name}")
    followed = path_in(tmp_path / name if link == "..data" else tmp_path / link / name)
    shutil.copytree(first, tmp_path / "..second")
    (tmp_path / "..next").symlink_to("..second")
    (tmp_path / "..next").rename(tmp_path / link)
    shutil.rmtree(first)
    assert followed.resolve(strict=True).is_relative_to(tmp_path / "..second")


def test_the_paths_of_a_linked_configuration_begin_at_the_file_itself(tmp_path):
    chosen = settings(tmp_path / "real")
    (tmp_path / "links").mkdir()
    (tmp_path / "links/zonegw.toml").symlink_to("../real/zonegw.toml")
    assert load(tmp_path / "links/zonegw.toml").data_dir == chosen.data_dir


@pytest.mark.parametrize(
    ("slip", "said"),
    [
        (('name = "a"', 'name = "c"'), "group.name 'c' is not among group.raft_peers (a, b)"),
        (('authority = "authority"', ""), "needs all of group.name, authority"),
        ((', b = "10.0.1.2:9391"', ""), "must have the same names"),
        (("10.0.1.2:9390", "10.0.1.1:9390"), "an address twice"),
        (("10.0.1.2:9390", "10.0.1.2"), "group.raft_peers.b"),
    ],
)
def test_a_slip_in_the_lists_of_a_group_is_named(tmp_path, slip, said):
    assert settings(tmp_path / "right", more=GROUP).group.members["b"] == ("10.0.1.2:9390", "https://10.0.1.2:9391")
    with pytest.raises(ConfigError, match=re.escape(said)):
        settings(tmp_path / "wrong", more=GROUP.replace(*slip))
