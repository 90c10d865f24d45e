"""Every kind of file that users write, in every encoding: it is read as written, or refused with line and remedy."""

import argparse
import io
import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftreg import config as peer_config
from raftreg.cli import console, metadef
from raftreg.cli.main import main as raftreg
from raftreg.service.handwritten_files import decode_text, input_lines
from tests.harness.cli.in_process import run_main
from zonegw.access.policy_files import written_rules
from zonegw.cli import glance
from zonegw.cli.from_glance.files import sections_in
from zonegw.cli.from_glance.translation import translate_config
from zonegw.cli.main import main as zonegw
from zonegw.config import gateway as gateway_config
from zonegw.config.notifications import NotificationRules
from zonegw.errors import ConfigError, DataUnavailable
from zonegw.identity.static_tokens import TokenFile, digest, list_tokens
from zonegw.notifications import broker
from zonegw.openstack_client.login import session_of
from zonegw.servers.restore.options import read_map
from zonegw.stores.secret import read_secret

WORD = "geprüft"
GATEWAY = """zone = "fra"
gateway = "fra-1"
data_dir = "data"
images.listen = "127.0.0.1:0"
registry.endpoints = ["http://127.0.0.1:1"]
auth.methods = ["none"]
"""
PEER = """name = "a"
raft = { listen = "127.0.0.1:1", peers = { a = "127.0.0.1:1" } }
api = { listen = "127.0.0.1:2", peers = { a = "https://127.0.0.1:2" } }
tls = { ca = "a", cert = "b", key = "c" }
"""
TOKENS = f'{{"tokens": [\n{{"sha256": "{digest("t")}", "project": "p", "roles": [],\n"user": "{WORD}"}}]}}\n'
CLOUD = f"clouds:\n  a:\n    auth_type: admin_token\n    auth: {{endpoint: 'http://127.0.0.1:1', token: {WORD}}}\n"
CLOUD_JSON = (
    '{"clouds": {"a": {"auth_type": "admin_token",\n'
    f'"auth": {{"endpoint": "http://127.0.0.1:1", "token": "{WORD}"}}}}}}}}\n'
)


@dataclass(frozen=True)
class Kind:
    """A kind of file. `text` contains WORD once, and `read` returns what the product has read in its place."""

    name: str
    text: str
    read: Callable[[Path], str]


def cloud_token(file):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("OS_CLIENT_CONFIG_FILE", str(file))
        session, _ = session_of("a", None, None)
    return session.get_token()


def secret(file):
    try:
        return read_secret(file)
    except DataUnavailable as error:
        raise error.__cause__ from None


def first_input_line(file):
    with pytest.MonkeyPatch.context() as patch, file.open() as opened:
        patch.setattr("sys.stdin", opened)
        return next(input_lines())


def role_in(rules):
    return rules["delete_image"].rule.removeprefix("role:")


KINDS = [
    Kind("raftreg.toml", f'{PEER}data_dir = "{WORD}"\n', lambda file: peer_config.load(file).data_dir.name),
    Kind(
        "zonegw.toml",
        f'{GATEWAY}auth.none_project = "{WORD}"\n',
        lambda file: gateway_config.load(file).auth.none_project,
    ),
    Kind("policy.yaml", f"# ours\ndelete_image: role:{WORD}\n", lambda file: role_in(written_rules(file, [], {}))),
    Kind(
        "policy.json",
        f'{{\n\t"delete_image": "role:{WORD}"\n}}\n',
        lambda file: role_in(written_rules(file, [], {})),
    ),
    Kind(
        "in-policy.d.yaml",
        f"# ours\ndelete_image: role:{WORD}\n",
        lambda file: role_in(written_rules(None, [file.parent], {})),
    ),
    Kind("tokens.json", TOKENS, lambda file: TokenFile(file).find("t").user),
    Kind("listed-tokens.json", TOKENS, lambda file: list_tokens(file)[0]["user"]),
    Kind(
        "metadef.json",
        f'{{"namespace": "a",\n"description": "{WORD}"}}\n',
        lambda file: metadef._read([file])["a"]["description"],
    ),
    Kind("map.toml", f'[flavors]\nsmall = "{WORD}"\n', lambda file: read_map(file).flavors["small"]),
    Kind("waived", f"# ours\n{WORD}  # a comment\n", lambda file: "".join(glance._lines(str(file)))),
    Kind("password", f"{WORD}\n", secret),
    Kind(
        "transport-url",
        f"rabbit://user:{WORD}@127.0.0.1:1/\n",
        lambda file: broker.addresses(NotificationRules(file))[0].password,
    ),
    Kind("clouds.yaml", CLOUD, cloud_token),
    Kind("clouds.json", CLOUD_JSON, cloud_token),
    Kind(
        "glance-api.conf",
        f"[DEFAULT]\ndebug = false\n[cors]\nallowed_origin = https://a\nallow_headers = {WORD}\n",
        lambda file: translate_config([file]).values["cors"]["allow_headers"][0],
    ),
    Kind("glance-swift.conf", f"[ref]\nkey = {WORD}\n", lambda file: sections_in(file)["ref"]["key"]),
    Kind("standard input", f"{WORD}\n", first_input_line),
]
each_kind = pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)


@each_kind
def test_unicode_is_read_as_written_with_any_line_end(kind, tmp_path):
    file = tmp_path / kind.name
    for mark, encoding in (("", "utf-8"), ("\ufeff", "utf-8"), ("\ufeff", "utf-16-le"), ("\ufeff", "utf-16-be")):
        for end in ("\n", "\r\n", "\r"):
            file.write_bytes((mark + kind.text.replace("\n", end)).encode(encoding))
            assert kind.read(file) == WORD, (encoding, end)


@each_kind
def test_another_encoding_is_refused_with_its_line_and_the_remedy_and_quotes_nothing(kind, tmp_path):
    file = tmp_path / kind.name
    line = kind.text.partition(WORD)[0].count("\n") + 1
    for encoding, first in (("cp1252", line), ("cp850", line), ("utf-16-le", 1), ("utf-16-be", 1), ("utf-32", 1)):
        file.write_bytes(kind.text.encode(encoding))
        with pytest.raises((ConfigError, argparse.ArgumentTypeError, metadef.WrongUsage)) as refused:
            kind.read(file)
        assert re.search(f"{kind.name}:{first}: this line is not UTF-8: .*save the file as UTF-8", str(refused.value))
        assert "gepr" not in str(refused.value)


def test_the_token_file_of_the_console_is_decoded_like_the_others(tmp_path):
    token = "t" * 22
    (tmp_path / "token").write_text(f"{token}\n", encoding="utf-16")
    assert console._token(tmp_path / "token") == token


@pytest.mark.parametrize(("space", "cause"), [("\xa0", "U.00A0"), ("\t", "a tab")])
def test_a_space_that_breaks_clouds_yaml_is_named(space, cause, tmp_path):
    (tmp_path / "clouds.yaml").write_text(CLOUD.replace("auth_type: ", f"auth_type:{space}"))
    with pytest.raises(ConfigError, match=f"clouds.yaml:3: .*the line has {cause}"):
        cloud_token(tmp_path / "clouds.yaml")


@given(st.text(st.characters(codec="utf-8", exclude_characters="\x00\r\ufeff")), st.integers(1, 300))
@example("pa§§€", 1)  # unrestricted, charset-normalizer takes this for Japanese
@example("# coding: latin-1\nä", 1)
@example("+/v8abc", 1)  # begins like UTF-7
def test_any_unicode_text_is_decoded_unchanged(text, times):
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        assert decode_text((text * times).encode(encoding), Path("a")) == text * times


@given(st.binary())
@example("geheim-äö".encode("cp1252"))  # unrestricted, charset-normalizer takes this for Chinese
@example("ab".encode("utf-16")[:-1])
def test_any_bytes_are_refused_or_are_exactly_the_text_that_is_returned(content):
    content = content.replace(b"\r", b"")
    try:
        text = decode_text(content, Path("a"))
    except ConfigError:
        return
    marked = ["\ufeff".encode(encoding) + text.encode(encoding) for encoding in ("utf-8", "utf-16-le", "utf-16-be")]
    assert content in (text.encode(), *marked)


def test_a_line_of_standard_input_is_read_while_the_pipe_is_open(monkeypatch):
    reading, writing = os.pipe()
    with open(reading) as stdin, open(writing, "wb", buffering=0) as pipe:
        monkeypatch.setattr("sys.stdin", stdin)
        lines = input_lines()
        for line in ("token", WORD):
            pipe.write(f"{line}\r\n".encode())
            assert next(lines) == line


def test_a_join_token_in_another_encoding_is_refused(monkeypatch, tmp_path):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO("token\n".encode("utf-16-le"))))
    assert "standard input:1: this line is not UTF-8" in run_main(raftreg, "join", "-", tmp_path / "a", status=1)


S3 = '[[stores]]\nname = "a"\ntype = "s3"\nendpoint = "http://127.0.0.1:1"\nbucket = "b"\naccess_key = "k"\n'
SWIFT = '[[stores]]\nname = "a"\ntype = "swift"\nauth_url = "http://127.0.0.1:1/v3"\nuser = "u"\nproject = "p"\n'
KEYSTONE = '[auth.keystone]\nurl = "http://127.0.0.1:1/v3"\n'


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting",
    [
        f"{S3}secret_key_file",
        f'{SWIFT}container = "c"\npassword_file',
        f'{KEYSTONE}user = "u"\nproject = "p"\npassword_file',
        f'{KEYSTONE}application_credential_id = "i"\napplication_credential_secret_file',
        "[notifications]\ntransport_url_file",
        "[policy]\nfile",
    ],
    ids=lambda setting: setting.rpartition("\n")[2],
)
def test_the_check_reports_a_configured_file_in_another_encoding(setting, tmp_path):
    methods = '["keystone"]' if "keystone" in setting else '["none"]'
    (tmp_path / "zonegw.toml").write_text(GATEWAY.replace('["none"]', methods) + f'{setting} = "typed"')
    (tmp_path / "typed").write_text(WORD, encoding="cp1252")
    output = run_main(zonegw, "config", "check", tmp_path, status=2)
    assert f"{tmp_path}/typed:1: this line is not UTF-8" in output
