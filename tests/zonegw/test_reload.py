"""SIGHUP makes a gateway read its rules again. Wrong ones change nothing."""

import signal

import aiohttp
import pytest

from tests.harness.cli.processes import process
from tests.harness.gateway import plain_tokens, seed_block, until

PROTECTION = (
    '[[property_protections]]\npattern = "^secret$"\ncreate = ["admin"]\nread = ["@"]\nupdate = ["@"]\ndelete = ["@"]\n'
)


@pytest.mark.slow
async def test_sighup_brings_new_rules_into_force_and_keeps_the_old_ones_after_a_mistake(tmp_path):
    seed_block(tmp_path, 1, 100)
    policy, config, log = (tmp_path / name for name in ("policy.yaml", "zonegw.toml", "log"))
    policy.write_text('get_images: "@"')
    with log.open("wb") as out:
        async with (
            process(tmp_path, log=out, more='[policy]\nfile = "policy.yaml"\n') as (gateway, url),
            aiohttp.ClientSession(url, headers={"X-Auth-Token": plain_tokens(tmp_path)["alice"]}) as http,
        ):

            async def after_sighup():
                before = log.read_text().count("SIGHUP")
                gateway.send_signal(signal.SIGHUP)
                await until(lambda: log.read_text().count("SIGHUP") > before, "a line in the log")
                async with http.get("/v2/images") as listed, http.post("/v2/images", json={"secret": "x"}) as made:
                    return listed.status, made.status

            assert await after_sighup() == (200, 201)
            policy.write_text('get_images: "role:admin"')
            config.write_text(config.read_text() + PROTECTION)
            assert await after_sighup() == (403, 403)
            policy.write_text('get_images: "@')
            for _ in range(2):
                assert await after_sighup() == (403, 403)
            assert "the earlier rules stay in force" in log.read_text()
            policy.write_text('get_images: "@"')
            assert await after_sighup() == (200, 403)
