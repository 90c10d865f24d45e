"""Quotas and the map of projects as people type them."""

import pytest

from tests.harness.gateway import settings
from zonegw.cli.main import main
from zonegw.config.quotas import COUNT, SIZE
from zonegw.errors import ConfigError

pytestmark = pytest.mark.slow

LOCAL, SHARED = "5d1f0c6be2a94c0f8f3b7a41c9e0d277", "0b7e54a1d3c84e6e9a2f61c08d4b93f5"
SPELLINGS = [str.upper, " {} ".format, "{}\u00a0".format]


@pytest.mark.parametrize(
    ("typed", "mebibytes"),
    {"500": 500, '"500"': 500, "-1": -1, '"2 TiB"': 2 << 20, '"1.5g"': 1536, '"2TB"': 1_907_349, '"1kB"': 1}.items(),
)
def test_a_size_is_mebibytes_or_has_a_unit(tmp_path, typed, mebibytes):
    assert settings(tmp_path, more=f"[quotas]\n{SIZE} = {typed}").quotas.bound("any", SIZE) == mebibytes


@pytest.mark.parametrize("typed", ["-2", "1.5", "true", '"1,5T"', '"much"'])
def test_another_size_is_refused_with_examples(tmp_path, typed):
    with pytest.raises(ConfigError, match='like "2TB"'):
        settings(tmp_path, more=f"[quotas]\n{SIZE} = {typed}")


@pytest.mark.parametrize("spelled", SPELLINGS)
def test_ids_are_taken_in_any_spelling_and_the_check_says_how(tmp_path, capsys, spelled):
    local, shared = spelled(LOCAL), spelled(SHARED)
    more = f'[auth.projects]\n"{local}" = "{shared}"\n[quotas.projects."{local}"]\n{COUNT} = 7\n{SIZE} = "2T"'
    config = settings(tmp_path, more=more)
    assert (config.projects.inward(LOCAL), config.projects.outward(SHARED)) == (SHARED, LOCAL)
    assert config.quotas.bound(LOCAL, COUNT) == config.quotas.bound(local, COUNT) == 7
    assert main(["config", "check", "--config", str(tmp_path / "zonegw.toml")]) == 0
    said = capsys.readouterr()
    assert f"project {LOCAL} of this zone is {SHARED} in the catalogue" in said.out
    assert f"quotas of project {LOCAL}: {SIZE} is 2.2 TB (2 TiB); {COUNT} is 7" in said.out
    assert f"is read as {SHARED}" in said.err


def test_two_spellings_of_one_id_are_one_id(tmp_path):
    with pytest.raises(ConfigError, match=f"names {LOCAL} twice"):
        settings(tmp_path, more=f'[auth.projects]\n{LOCAL} = "a"\n{LOCAL.upper()} = "b"')
    tables = f"[quotas.projects.{LOCAL.upper()}]\n{COUNT} = 1\n[quotas.projects.{LOCAL}]\n{COUNT} = 2"
    assert settings(tmp_path, more=tables).quotas.bound(LOCAL, COUNT) == 2
