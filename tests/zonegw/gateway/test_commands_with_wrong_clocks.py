"""The operator's commands go by the same time as the gateway."""

import pytest

from raftreg.service.known_time import known_time
from tests.harness.clocks import DAY_S, YEAR_S, clocks
from tests.harness.gateway import settings
from zonegw.cli.main import main
from zonegw.gateway.floor_file import FloorFile
from zonegw.identity.static_tokens import list_tokens

__all__ = ["clocks"]  # a fixture

pytestmark = pytest.mark.slow
CREATE = ["token", "create", "--user", "eve", "--project", "demo", "--days", "30"]


async def stopped_gateway(clocks, tmp_path, **options):
    """Return the configuration of a gateway that knew the right time when it stopped, and the option that names it."""
    config = settings(tmp_path / "gateway", **options)
    config.data_dir.mkdir(exist_ok=True)
    await FloorFile(config.data_dir).worker().step()
    known_time.drop_floor()  # a command has only the file
    return config, ["--config", str(tmp_path / "gateway")]


async def test_a_new_token_lasts_its_days_although_the_clock_is_behind(clocks, tmp_path):
    config, named = await stopped_gateway(clocks, tmp_path)
    clocks.wrong_by_s = -120 * DAY_S
    assert main([*CREATE, *named]) == 0
    assert list_tokens(config.auth.tokens_file)[-1]["ends_s"] == pytest.approx(clocks.true_s() + 30 * DAY_S, abs=600)


async def test_a_clock_far_ahead_is_named_and_revokes_no_token(clocks, tmp_path, capsys):
    config, named = await stopped_gateway(clocks, tmp_path)
    assert main([*CREATE, *named]) == 0
    assert "clock" not in capsys.readouterr().err
    tokens = list_tokens(config.auth.tokens_file)
    clocks.wrong_by_s = 5 * YEAR_S
    assert main(["token", "revoke", "--expired", *named]) == 2
    assert list_tokens(config.auth.tokens_file) == tokens
    assert main([*CREATE, *named]) == 0
    assert "the token lasts too long" in capsys.readouterr().err


async def test_the_configuration_stays_valid_while_the_clock_is_behind(clocks, tmp_path, cluster):
    _, named = await stopped_gateway(clocks, tmp_path, registry=cluster)
    clocks.wrong_by_s = -50 * YEAR_S
    assert main(["config", "check", *named]) == 0
