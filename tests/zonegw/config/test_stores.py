"""[[stores]] of zonegw.toml: accepted entries, and the errors for others."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from zonegw.config import gateway as config
from zonegw.config.stores import FilesystemConfig, S3Config, StoreConfig, SwiftConfig
from zonegw.errors import ConfigError

pytestmark = pytest.mark.slow

FILES = {"name": "default", "type": "filesystem", "directory": "data"}
SWIFT = {
    "name": "swift", "type": "swift", "auth": "v1", "auth_url": "https://swift.example/auth/v1.0/", "user": "a:b",
    "password_file": "secret", "container": "images",
}  # fmt: skip
KEYSTONE = SWIFT | {"name": "keystone", "auth": "v3", "project": "service", "region": "fra"}
S3 = {
    "name": "s3", "type": "s3", "endpoint": "https://s3.example", "bucket": "images", "access_key": "k",
    "secret_key_file": "secret",
}  # fmt: skip
PUBLIC = {"name": "default", "type": "swift", "zone": "ams", "auth": "none", "url": "https://x/v1/A", "container": "i"}


def stores(entries: object, base: Path) -> tuple[StoreConfig, ...]:
    text = config.render(zone="fra", gateway="g", data_dir="d", listen="127.0.0.1:0", endpoints=["http://x"])
    return config.parse(tomllib.loads(text) | {"stores": entries}, base).stores


@pytest.fixture(autouse=True)
def _secret(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("s")


def test_paths_in_entries_are_relative_to_the_file(tmp_path: Path) -> None:
    files, swift, keystone, s3, public = stores([FILES, SWIFT, KEYSTONE, S3, PUBLIC], tmp_path)
    assert files == FilesystemConfig(name="default", directory=tmp_path / "data")
    assert isinstance(swift, SwiftConfig)
    assert (swift.auth_url, swift.password_file) == ("https://swift.example/auth/v1.0", tmp_path / "secret")
    assert isinstance(keystone, SwiftConfig)
    assert (keystone.project, keystone.user_domain, keystone.interface) == ("service", "Default", "public")
    assert isinstance(s3, S3Config)
    assert (s3.region, s3.virtual_hosted) == ("us-east-1", False)
    assert public.zone == "ams"


@pytest.mark.parametrize(
    ("entries", "problem"),
    [
        ([FILES | {"type": "tape"}], "type must be one of filesystem, swift, s3"),
        ([FILES | {"directory": 5}], "directory must be a path"),
        ([{"name": "default", "type": "filesystem"}], "directory is missing"),
        ([FILES | {"max_bytes": 0}], "max_bytes must be a whole number above 0"),
        ([FILES | {"default": "yes"}], "default must be true or false"),
        ([FILES | {"name": "a b"}], "name must be 1 to 63 letters"),
        ([FILES | {"name": "a.b"}], "name must be 1 to 63 letters"),
        ([FILES | {"name": "staging"}], "not 'staging'"),
        ([FILES, FILES], "two entries with the name 'default'"),
        ([FILES | {"default": True}, SWIFT | {"default": True}], "both have default = true"),
        ([FILES | {"backups": True}, SWIFT | {"backups": True}], "have backups = true; keep it in only one entry"),
        ([S3 | {"zone": "ams", "backups": True}], "backups: a store of another zone is only read"),
        ([SWIFT | {"password": "hunter2"}], "did you mean .*password_file"),
        ([SWIFT | {"password_file": "gone"}], "there is no file"),
        ([SWIFT | {"auth": "v2"}], 'auth must be one of "v1", "v3", "none"'),
        ([SWIFT | {"auth": "v3"}], 'project is missing, which auth = "v3" needs'),
        ([SWIFT | {"auth_url": "swift.example"}], "auth_url must be a URL"),
        ([SWIFT | {"container": "a/b"}], "without a slash"),
        ([SWIFT | {"auth": "none", "url": "https://x/v1/A"}], "reads a public container"),
        ([S3 | {"secret_key": "hunter2"}], "did you mean .*secret_key_file"),
        ([{name: value for name, value in S3.items() if name != "access_key"}], "must be set together"),
        ([{"name": "s", "type": "s3", "endpoint": "https://x", "bucket": "b"}], "writes to its own stores"),
        ([S3 | {"zone": "ams", "default": True}], "can't be the default"),
        ([PUBLIC | {"url": ""}], "url must be a URL"),
        ({"name": "default"}, "write each store as a table"),
    ],
)
def test_a_wrong_entry_is_refused_with_its_key(tmp_path: Path, entries: object, problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        stores(entries, tmp_path)


def test_errors_contain_no_secrets_from_the_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as refused:
        stores([SWIFT | {"password": "hunter2"}], tmp_path)
    assert "hunter2" not in str(refused.value)


def test_an_entry_must_not_name_the_own_zone(tmp_path: Path) -> None:
    text = config.render(zone="fra", gateway="g", data_dir="d", listen="127.0.0.1:0", endpoints=["http://x"])
    raw = tomllib.loads(text) | {"stores": [PUBLIC | {"zone": "fra"}]}
    with pytest.raises(ConfigError, match="remove the key `zone`"):
        config.parse(raw, tmp_path)
