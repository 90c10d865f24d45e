"""What an operator is told after editing the tokens file by hand."""

import json

from raftreg.service import mistakes
from tests.harness.gateway import running
from zonegw.identity.static_tokens import digest, parse_tokens


async def test_the_status_has_an_error_while_the_file_is_invalid_or_missing(tmp_path):
    async with running(tmp_path) as zone:

        def error():
            return zone.gateway.status.document()["errors"].get("tokens file")

        file = tmp_path / "tokens.json"
        valid = file.read_text()
        assert error() is None
        file.write_text(valid + ",")
        for _ in range(2):
            assert "removed tokens stay valid" in error()
        file.write_text(valid)
        assert error() is None
        away = file.rename(tmp_path / "away")
        assert "config check" in error()
        away.rename(file)
        assert error() is None


def test_roles_in_one_string_get_one_advice(tmp_path):
    row = {"sha256": digest("t"), "user": "u", "project": "p", "roles": "member, guest"}
    with mistakes.printed("zonegw") as warnings:
        parse_tokens(json.dumps({"tokens": [row]}), tmp_path / "tokens.json")
    (warning,) = warnings
    assert '["member", "guest"]' in warning
