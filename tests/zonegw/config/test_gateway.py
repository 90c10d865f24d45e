"""Configuration and tokens: errors name the key and the correct form."""

import tomllib
from pathlib import Path

import pytest

from zonegw.access.identity import Identity
from zonegw.config import gateway as config
from zonegw.errors import ConfigError
from zonegw.identity import static_tokens as auth

pytestmark = pytest.mark.slow

GOOD = config.render(
    zone="fra", gateway="fra-1", data_dir="data", listen="127.0.0.1:9292", endpoints=["http://127.0.0.1:1"],
    tokens_file="tokens.json", limits={"runway_h": 12, "uploads_max": 3},
)  # fmt: skip


def test_what_render_writes_is_what_load_reads(tmp_path: Path) -> None:
    (tmp_path / "zonegw.toml").write_text(GOOD)
    loaded = config.load(tmp_path / "zonegw.toml")
    assert (loaded.zone, loaded.gateway, loaded.listen) == ("fra", "fra-1", ("127.0.0.1", 9292))
    assert loaded.data_dir == tmp_path / "data"
    assert loaded.auth.tokens_file == tmp_path / "tokens.json"
    assert (loaded.limits.runway_h, loaded.limits.uploads_max) == (12, 3)


def test_a_time_may_have_a_fraction_although_its_default_has_none(tmp_path: Path) -> None:
    (tmp_path / "zonegw.toml").write_text(GOOD.replace("runway_h = 12", "uplink_deadline_s = 2.5"))
    assert config.load(tmp_path / "zonegw.toml").limits.uplink_deadline_s == 2.5


@pytest.mark.parametrize(
    ("old", "new", "complaint"),
    [
        ('zone = "fra"', "", "zone is missing"),
        ('zone = "fra"', 'zone = "f/r"', "zone must be"),
        ('zone = "fra"', 'zone = "fra"\nzoen = 1', "zoen is not a known key; did you mean zone"),
        ('listen = "127.0.0.1:9292"', 'listen = "9292"', "HOST:PORT"),
        ('listen = "127.0.0.1:9292"', 'listen = "127.0.0.1:99999"', "HOST:PORT"),
        ('endpoints = ["http://127.0.0.1:1"]', "endpoints = []", "list of URLs"),
        ('endpoints = ["http://127.0.0.1:1"]', 'endpoints = ["https://127.0.0.1:1"]', r"need \[tls\]"),
        ("[registry]", '[registry]\ntenants = "demo"', "registry.tenants must be a list"),
        ("[registry]", '[registry]\ntenants = [""]', "1 to 255 characters"),
        ("[registry]", f"[registry]\ntenants = {[str(n) for n in range(129)]}", "names 129 projects"),
        ("[registry]", f"[registry]\ntenants = {[c * 240 for c in 'abcdefghijklmnopqrstuvwxyzABCDE']}", "query_max"),
        ('methods = ["tokens"]', 'methods = ["keys"]', "auth.methods"),
        ('tokens_file = "tokens.json"', "", "set auth.tokens_file"),
        ("[images]", '[images]\nv1 = "no"', "images.v1 must be true or false"),
        ("uploads_max = 3", "uploads_max = 0", "limits.uploads_max must be a whole number above 0, not 0"),
        ("uploads_max = 3", "uploads_max = 1.5", "whole number"),
        ("uploads_max = 3", "uploads = 3", "limits.uploads is not a known key; did you mean limits.uploads_max"),
        ("[limits]", "[limits]\nsession_window = 256", "at most 255"),
        ("[limits]", '[tls]\nca = "x"\ncert = "x"\nkey = "x"\n[limits]', "there is no file"),
        ("[limits]", '[interzone]\nlisten = "127.0.0.1:1"\n[limits]', r"need \[tls\]"),
        ("[limits]", '[interzone]\nadvertise = "http://ams:9293"\n[limits]', "interzone.advertise must be"),
        ("[auth]", "[auth", "not TOML"),
    ],
)
def test_a_wrong_configuration_is_refused_with_a_reason(tmp_path: Path, old: str, new: str, complaint: str) -> None:
    assert old in GOOD
    (tmp_path / "zonegw.toml").write_text(GOOD.replace(old, new))
    with pytest.raises(ConfigError, match=complaint):
        config.load(tmp_path / "zonegw.toml")


def test_policy_and_property_protections_are_tables_of_the_file(tmp_path: Path) -> None:
    rows = [{"pattern": ".*", "create": ["@"], "read": ["@"], "update": ["@"], "delete": ["!"]}]
    loaded = config.parse(
        tomllib.loads(GOOD) | {"property_protections": rows, "policy": {"add_image": "role:admin"}}, tmp_path
    )
    member = Identity("u", "p", frozenset({"member"}))
    assert not loaded.policy.allows("add_image", member)
    assert not loaded.protections.allows("delete", member, "x")
    with pytest.raises(ConfigError, match=r"must be a table \[policy\]"):
        config.parse(tomllib.loads(GOOD) | {"policy": 1}, tmp_path)


def test_settings_that_name_nothing_or_any_scheme_are_accepted(tmp_path: Path) -> None:
    raw = tomllib.loads(GOOD)
    raw["auth"] = {"methods": ["none"], "tokens_file": "", "none_project": ""}
    raw["images"]["public_url"] = ""
    raw["registry"]["endpoints"] = ["HTTP://127.0.0.1:1"]
    raw["import"] = {"web_download": {"disallowed_schemes": ["ftp"]}}
    loaded = config.parse(raw, tmp_path)
    assert (loaded.auth.tokens_file, loaded.public_url) == (None, "")
    assert loaded.imports.web.disallowed_schemes == ("ftp",)


def test_access_without_authentication_needs_loopback_or_an_explicit_setting(tmp_path: Path) -> None:
    raw = tomllib.loads(GOOD)
    raw["auth"] = {"methods": ["none"]}
    assert config.parse(raw, tmp_path).auth.methods == ("none",)
    raw["images"]["listen"] = "0.0.0.0:9292"
    with pytest.raises(ConfigError, match="loopback"):
        config.parse(raw, tmp_path)
    raw["auth"]["allow_none_off_loopback"] = True
    assert config.parse(raw, tmp_path).auth.allow_none_off_loopback


def test_a_missing_configuration_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"nowhere\.toml"):
        config.load(tmp_path / "nowhere.toml")


def test_the_token_file_has_digests_only_and_is_private(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    token = auth.create_token(path, user="u", project="p", roles=["member"])
    assert token not in path.read_text()
    assert path.stat().st_mode & 0o077 == 0
    who = auth.TokenFile(path).find(token)
    assert who is not None
    assert (who.user, who.project, who.is_admin) == ("u", "p", False)


def test_a_gateway_does_not_start_with_a_broken_token_file(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    for text in ("{", "[]", '{"tokens": [{"sha256": "x"}]}'):
        path.write_text(text)
        with pytest.raises(ConfigError, match="token create"):
            auth.TokenFile(path)
