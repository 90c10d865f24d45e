"""Files as people type and save them: each mistake is named with its line, and none grants more than was written."""

import json
import uuid

import pytest

from raftreg.service import mistakes
from zonegw.cli.main import main
from zonegw.config import gateway as config
from zonegw.errors import ConfigError
from zonegw.identity.static_tokens import TokenFile, digest, list_tokens, read_tokens, revoke_token, static_identity

TOML = """zone = "fra"  # Zürich
gateway = "fra-1"
data_dir = "data"
images.listen = "127.0.0.1:0"
registry.endpoints = ["http://127.0.0.1:1"]
auth.tokens_file = "tokens.json"
policy.file = "policy.yaml"
"""
PROTECTION = '[[property_protections]]\npattern = "{}"\nread = ["{}"]\ncreate = []\nupdate = []\ndelete = []\n'
ROW = {"sha256": digest("t"), "user": "u", "project": "p", "roles": ["member"]}
GUEST, ADMIN = static_identity("u", "p", ["member", "guest"]), static_identity("a", "p", ["admin"])
PROJECT = "3f1c9a7e5b2d4c6e8a0b1d3f5e7c9a2b"
DASHED = str(uuid.UUID(PROJECT))
IMAGE = {"owner": "p", "visibility": "public", "members": {}, "protected": True}


@pytest.fixture
def load(tmp_path):
    """Writes the files; returns the configuration and its warnings, without the directory."""

    def load(toml=TOML, policy="{}", rows=(ROW,)):
        tokens = json.dumps({"tokens": rows}, indent="\t")
        for name, text in (("zonegw.toml", toml), ("policy.yaml", policy), ("tokens.json", tokens)):
            (tmp_path / name).write_text(text)
        with mistakes.collected() as warnings:
            loaded = config.load(tmp_path / "zonegw.toml")
            read_tokens(loaded.auth.tokens_file)
        return loaded, "\n".join(warnings).replace(f"{tmp_path}/", "")

    return load


@pytest.mark.parametrize(
    ("pasted", "named"), [("\xa0", "U.00A0 .no-break space.: type"), ("\u200b ", "U.200B .*remove")]
)
@pytest.mark.parametrize("place", ["zonegw.toml:1", "policy.yaml:1", "tokens.json:2", "policy.d/a:1"])
def test_a_pasted_space_is_refused_with_its_line(load, tmp_path, place, pasted, named):
    (tmp_path / "policy.d").mkdir()
    (tmp_path / "policy.d" / "a").write_text("copy_image: role:admin")
    load(policy="delete_image: role:admin")
    file = tmp_path / place.partition(":")[0]
    file.write_text(file.read_text().replace(" ", pasted))
    with pytest.raises(ConfigError, match=f"{place}: the line has {named}"):
        read_tokens(config.load(tmp_path / "zonegw.toml").auth.tokens_file)


def test_a_pasted_space_may_stand_in_a_comment(load):
    assert load(TOML + "# a\xa0b", policy="{}  # a\xa0b")[1] == ""


@pytest.mark.parametrize(
    ("files", "place"),
    [
        ({"toml": TOML + 'import.web_download.disallowed_hosts = ["a\u200b"]'}, "zonegw.toml:8"),
        ({"toml": TOML + 'images.public_url = "https://a\u200b"'}, "zonegw.toml:8"),
        ({"toml": TOML + PROTECTION.format(".*", "admin\u200b")}, "zonegw.toml:10"),
        ({"rows": [ROW | {"roles": ["guest\u200b"]}]}, "tokens.json:7"),
    ],
)
def test_a_pasted_character_in_a_list_or_url_is_refused_with_its_line(load, files, place):
    with pytest.raises(ConfigError, match=f"{place}: .* has U.200B .*type it with plain characters"):
        load(**files)


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("delete_images: role:admin", "did you mean delete_image?"),
        ("Image-Delete: role:admin", "did you mean delete_image?"),
        ("“delete_image”: role:admin", "did you mean delete_image?"),
        ("delete_image: “role:admin”", "U+201C"),
        ("delete_image: not ‘public’:%(visibility)s", "'public':%(visibility)s"),
        ("delete_image: not public:%(visibility)s", "'public':%(visibility)s"),
        ("delete_image: not visibility:public", "'public':%(visibility)s"),
        ("delete_image: not protected:True", "True:%(protected)s"),
        ("delete_image: not owner:%(project_id)s", "project_id:%(owner)s"),
        ("delete_image: not 'public':%(visibilty)s", "'public':%(visibility)s"),
        ("delete_image: not 'true':%(protected)s", "True:%(protected)s"),
        ("delete_image: not project_id:%(owner)d", "%(owner)s"),
        ("delete_image: not rol:guest", "did you mean role?"),
        ("delete_image: role:member and not (guest)", "role:guest"),
        ("delete_image: not role:guest,trial", "role:guest or role:trial"),
        ("delete_image: not role:'guest'", "role:guest"),
        ("delete_image: not is_admin_project:false", "is_admin_project:False"),
        ("delete_image: not rule:guests", "not defined"),
        ("delete_image: not rule:delete_image", "leads back"),
        ("delete_image: ! role:guest", "`not`"),
        ("guests: ! role:staff\ndelete_image: not rule:guests", "`not`"),
        ("guests: rol:guest\ndelete_image: not rule:guests", "did you mean role?"),
    ],
)
def test_a_mistake_in_a_rule_is_named_and_lets_no_barred_client_in(load, line, advice):
    loaded, said = load(policy=f"# ours\n{line}\n")
    assert said.startswith("policy.yaml:2: ")
    assert advice in said
    assert not loaded.policy.allows("delete_image", GUEST, IMAGE)
    assert loaded.policy.allows("modify_image", GUEST, IMAGE)


def test_a_misspelt_name_widens_nothing_and_a_repeated_one_is_named(load):
    loaded, said = load(policy='publicise_image: "@"\ncopy_image: "@"\ncopy_image: "!"\n')
    assert not loaded.policy.allows("publicize_image", GUEST, IMAGE)
    assert "policy.yaml:3: copy_image: this replaces the rule in line 2" in said


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ('delete_image:"role:admin"', 'delete_image: "role:admin"'),
        ('"delete_image":"role:admin"', '"delete_image": "role:admin"'),
        ('delete_image: "role: admin"', 'did you mean "role:admin"'),
        ("delete_image: role:a && role:b", "role:a and role:b"),
        ("delete_image: (role:a or role:b", "pairs of parentheses"),
        ("delete_image: rule:context_is_admn", "rule:context_is_admin"),
        ("delete_image:", "must be a rule"),
        ("delete_image: @", "write each rule like"),
        ("delete_image:\trole:admin", "has a tab"),
    ],
)
@pytest.mark.parametrize("before", ["# ours", "copy_image: role:admin"])
def test_a_rule_that_cannot_be_read_prevents_the_start_unless_it_is_in_policy_d(load, tmp_path, before, line, advice):
    with pytest.raises(ConfigError, match=rf"policy\.yaml:2: .*{advice}"):
        load(policy=f"{before}\n{line}\n")
    (tmp_path / "policy.d").mkdir()
    (tmp_path / "policy.yaml").rename(tmp_path / "policy.d" / "a")
    loaded, said = load()
    assert said.startswith("policy.d/a:2: ")
    assert not loaded.policy.allows("delete_image", GUEST, IMAGE)


def test_an_empty_policy_file_is_named(load):
    assert load(policy="")[1].startswith("policy.yaml: this file is empty")


def test_other_directories_can_be_named_and_unused_files_are_reported(load, tmp_path):
    for name in ("policy.d", "more"):
        (tmp_path / name).mkdir()
    (tmp_path / "more" / "a").write_text("delete_image: role:admin")
    loaded, said = load(TOML.replace('file = "policy.yaml"', 'dirs = ["more"]'))
    assert not loaded.policy.allows("delete_image", GUEST, IMAGE)
    assert "policy.yaml is not used" in said
    assert "policy.d is not used" in said


@pytest.mark.parametrize(
    ("more", "roles"),
    [
        ({"end_s": 1}, None), ({"edns_s": 1}, None), ({"expires_at": "2001-01-01"}, None), ({"notAfter": "May"}, None),
        ({"enabled": False}, None), ({"expires": "9000-01-01"}, "member reader"), ({"comment": "x"}, "member reader"),
        ({"roles": "member"}, "member reader"), ({"roles": ["reader, billing"]}, "billing reader"),
        ({"roles": {"admin": False, "reader": True}}, "reader"), ({"sha256": "t"}, None),
    ],
)  # fmt: skip
def test_a_mistake_in_a_token_is_named_and_gives_what_was_meant(load, more, roles):
    loaded, said = load(rows=[ROW | {"sha256": digest("other")}, ROW | more])
    (key,), file = more, loaded.auth.tokens_file
    line = max(n for n, text in enumerate(file.read_text().split("\n"), 1) if f'"{key}"' in text)
    assert said.startswith(f"tokens.json:{line}: tokens[2].{key}")
    who = TokenFile(file).find("t")
    assert (who and " ".join(sorted(who.roles))) == roles


def test_a_token_that_stands_twice_has_the_lesser_rights_and_is_revoked_at_once(load):
    loaded, said = load(rows=[ROW, ROW | {"sha256": digest("t").upper(), "roles": ["admin"]}])
    assert "tokens[2] repeats a token" in said
    assert not TokenFile(loaded.auth.tokens_file).find("t").is_admin
    revoke_token(loaded.auth.tokens_file, "t")
    assert list_tokens(loaded.auth.tokens_file) == []


def test_a_tilde_is_the_home_directory_and_an_error_if_data_are_below_one_of_that_name(load, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    text = TOML.replace('"data"', '"~/data"')
    loaded, said = load(text)
    assert loaded.data_dir == tmp_path / "home/data"
    assert said.startswith("zonegw.toml:3: data_dir: '~/data' is read as home/data;")
    (tmp_path / "~" / "data").mkdir(parents=True)
    with pytest.raises(ConfigError, match=r"may mean .*/~/data, which exists, or .*/home/data"):
        load(text)


@pytest.mark.parametrize(
    ("line", "advice", "holds"),
    [
        ('images.public_url = "a.example:9292"', "https://a.example:9292", lambda c: not c.public_url),
        ('images.public_url = "https://a/v2/"', "'https://a'", lambda c: c.public_url == "https://a"),
        ('registry.tenants = ["a, b"]', '["a", "b"]', lambda c: {"a", "b"} <= set(c.tenants)),
        (f'registry.tenants = ["{DASHED}", "A-b"]', PROJECT, lambda c: c.tenants == (DASHED, "A-b", PROJECT)),
        (f'registry.tenants = ["{PROJECT.upper()}"]', PROJECT, lambda c: PROJECT in c.tenants),
        (f'registry.tenants = ["{DASHED}"]\nlimits.tenants_max = 1', "literally", lambda c: c.tenants == (DASHED,)),
        (f'auth.none_project = "{DASHED}"', PROJECT, lambda c: c.auth.none_project == DASHED),
        (
            'import.web_download.disallowed_hosts = ["http://a/"]',
            '"a"',
            lambda c: "a" in c.imports.web.disallowed_hosts,
        ),
        ('cors.allowed_origin = ["https://A:443"]', '"https://a"', lambda c: len(c.cors.allowed_origin) == 1),
        ('auth.none_project = "a\u200b"', "U+200B", lambda c: c.auth.none_project == "a\u200b"),
    ],
)
def test_a_value_that_means_something_else_is_named(load, line, advice, holds):
    loaded, said = load(TOML + line)
    assert said.startswith("zonegw.toml:8: ")
    assert advice in said
    assert holds(loaded)


@pytest.mark.parametrize(
    ("line", "advice"),
    [("images.v1 = False", "true or false"), ("log.level = “info”", "U.201C"), ("images.v2 = true", "images.v1")],
)
def test_an_error_in_toml_has_its_line_and_the_right_form(load, line, advice):
    with pytest.raises(ConfigError, match=rf"zonegw\.toml:8: .*{advice}"):
        load(TOML + line)


def test_protections_take_the_commas_of_glance_and_name_a_pattern_without_effect(load):
    loaded, said = load(
        TOML + PROTECTION.format("^a$", "@,!") + PROTECTION.format(".*", "admin,guest") + PROTECTION.format("^b$", "@")
    )
    assert [loaded.protections.allows("read", GUEST, name) for name in "ab"] == [False, True]
    assert """zonegw.toml:16: property_protections[2].read: 'admin,guest' is read as ["admin", "guest"]""" in said
    assert "zonegw.toml:21: property_protections[3].pattern has no effect" in said


@pytest.mark.parametrize(
    ("pattern", "role", "advice"),
    [
        ("", "admin", 'did you mean ".*"?'),
        ("[x_billing.*]", "admin", "did you mean 'x_billing.*'?"),
        (".*", "role:member", "is taken for the name of one role"),
    ],
)
def test_a_mistake_in_a_protection_is_named_and_lets_no_barred_client_in(load, pattern, role, advice):
    loaded, said = load(TOML + PROTECTION.format(pattern, role))
    assert advice in said
    assert not loaded.protections.allows("read", GUEST, "x_billing_code")


def test_a_misspelt_key_of_a_protection_prevents_the_start(load):
    with pytest.raises(ConfigError, match=r"raed is not a known key; did you mean read\?"):
        load(TOML + PROTECTION.format(".*", "admin").replace("read", "raed"))


def test_a_field_that_the_action_lacks_is_named_and_grants_nothing(load):
    loaded, said = load(policy="add_image: True:%(protected)s")
    assert "is always false, as in Glance; the fields of this action are: owner, project_id, visibility" in said
    assert not loaded.policy.allows("add_image", GUEST, IMAGE)


def test_the_check_prints_the_warnings_of_all_files(load, tmp_path, capsys):
    load(policy="delete_images: role:admin", rows=[ROW | {"end_s": 1}])
    assert main(["config", "check", "--config", str(tmp_path / "zonegw.toml")]) == 0
    out, err = capsys.readouterr()
    assert "has 2 warnings" in out
    assert "policy.yaml:1: delete_images" in err
    assert "tokens[1].end_s" in err


@pytest.mark.parametrize(
    ("known", "options", "meant"),
    [
        ([], [PROJECT.upper()], PROJECT),
        ([], [PROJECT.upper(), "--exact"], PROJECT.upper()),
        ([PROJECT.upper()], [PROJECT.upper()], PROJECT.upper()),
        ([], [DASHED], DASHED),
        ([PROJECT], [DASHED], PROJECT),
        ([PROJECT, DASHED], [DASHED], DASHED),
        (["ab"], ["A-b"], "A-b"),
    ],
)
def test_a_new_token_gets_the_project_that_its_id_stands_for(tmp_path, capsys, known, options, meant):
    file = tmp_path / "tokens.json"
    create = ["token", "create", "--file", str(file), "--user", "u", "--project"]
    for project in known:
        assert main([*create, project, "--exact"]) == 0
    assert main([*create, *options]) == 0
    assert list_tokens(file)[-1]["project"] == meant
    is_certain = "--exact" in options or options[0] in (*known, "A-b")
    assert (PROJECT in capsys.readouterr().err) != is_certain
