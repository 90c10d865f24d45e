"""Translation of Glance's stores into [[stores]] entries, so that their data can stay where they are."""

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from raftreg.service.mistakes import ConfigError
from zonegw.cli.from_glance.access import domains, keystone_v3_url
from zonegw.cli.from_glance.carried import MISSING, Carried, without_none
from zonegw.cli.from_glance.files import sections_in, text_of
from zonegw.cli.from_glance.options import Options, Section
from zonegw.config.stores import STAGING
from zonegw.stores.interface import DEFAULT_STORE

Entry = dict[str, Any]


class _Unusable(Exception):
    """A Glance store has no equivalent in a gateway. The message gives the reason."""


def translate_stores(options: Options, carried: Carried) -> None:
    main = options.section("DEFAULT")
    common = options.section("glance_store")
    if several := main.pairs("enabled_backends"):
        kinds = several
        default = common.text("default_backend")
    else:
        default = _kind(common.text("default_store") or "file")
        kinds = {kind: kind for kind in (default, *map(_kind, common.items("stores") or ()))}
    entries: list[Entry] = []
    for old, kind in kinds.items():
        section = options.section(old, "backend_defaults") if several else common
        name = _name(old, [entry["name"] for entry in entries])
        try:
            if _kind(kind) not in _KINDS:
                raise _Unusable(f"a gateway has no store of the type {kind}")
            entry = _KINDS[_kind(kind)](name, section, carried)
        except _Unusable as reason:
            where, option = (main, "enabled_backends") if several else (common, "stores")
            carried.leave_out(where, f"{option}: {old}", f"{reason}; its data are copied into the default store")
            continue
        entries.append(without_none(name=name, aliases=[old], default=True if old == default else None, **entry))
    if entries:
        carried.values["stores"] = entries
    if not any(entry.get("default") for entry in entries):
        first = f"store {entries[0]['name']}" if entries else "data_dir"
        carried.to_do.append(f"Glance's default store is not carried over, so new data go to {first}: check its size")


def _kind(text: str) -> str:
    kind = re.sub(r"^glance[._]store\.(\w+)\.Store$", r"\1", text).partition("+")[0]
    return "file" if kind == "filesystem" else kind


def _name(old: str, taken: list[str]) -> str:
    """Return a valid and unused store name for the Glance store `old`.

    It contains the old name where possible, because Nova searches an image's `stores` string for that name.
    """
    name = re.sub(r"[^A-Za-z0-9_-]", "-", old)[:48]
    while name in (DEFAULT_STORE, STAGING, *taken) or not name[:1].isalnum():
        name = f"glance-{name}"
    return name


def _files(_name: str, section: Section, carried: Carried) -> Entry:
    ranked = [text.partition(":") for text in section.repeated("filesystem_store_datadirs") if text]
    ranked.sort(key=lambda parts: -int(parts[2]) if parts[2].strip().isdecimal() else 0)
    paths = [path.strip() for path, _, _ in ranked]
    paths = paths or [section.text("filesystem_store_datadir") or "/var/lib/glance/images"]
    if not all(path.startswith("/") for path in paths):
        raise ConfigError(f"[{section.names[0]}] of Glance has a relative directory: write its full path")
    carried.to_do.append(f"let the gateway's user read and write {' and '.join(paths)}; in systemd: ReadWritePaths")
    for path in paths:
        if not os.path.isdir(path):
            carried.to_do.append(f"{path} is not on this machine: mount Glance's volume there before the first start")
    if paths[1:]:
        carried.leave_out(section, "filesystem_store_datadirs", f"all are read, but new data go to {paths[0]} only")
    return {"type": "filesystem", "directory": paths[0], "more_directories": paths[1:] or None}


def _rbd(name: str, section: Section, carried: Carried) -> Entry:
    """Translate a Glance RBD store into a [[stores]] entry.

    Ceph's configuration and keyring are used in place, unless they belong to a container. Then they are copied, because
    they would vanish with it.
    """
    user = section.text("rbd_store_user") or "admin"
    named = section.text("rbd_store_ceph_conf")
    entry = {"type": "rbd", "pool": section.text("rbd_store_pool") or "images", "user": user, "ceph_conf": named}
    conf = Path(named or "/etc/ceph/ceph.conf")
    if (found := section.options.files.find(str(conf))) is None:
        carried.to_do.append(f"{conf} was not found: copy it to this machine, with the keyring of client.{user}")
        return entry
    if found != conf:
        entry["ceph_conf"] = carried.add_file(f"store-{name}-ceph.conf", text_of(found))
        for keyring in (found.with_name(f"{cluster}.client.{user}.keyring") for cluster in (conf.stem, "ceph")):
            if os.path.exists(keyring):
                return entry | {"keyring_file": carried.add_file(f"store-{name}-keyring", text_of(keyring))}
    carried.to_do.append(f"let the gateway's user read the keyring of client.{user}")
    return entry


def _swift(name: str, section: Section, carried: Carried) -> Entry:
    if section.flag("swift_store_multi_tenant"):
        raise _Unusable("a gateway keeps no data in the Swift accounts of tenants")
    account = without_none(
        **{key: section.secret(f"swift_store_{key}") for key in ("auth_address", "auth_version", "user", "key")}
    )
    if named := section.text("swift_store_config_file"):
        if (file := section.options.files.find(named)) is None:
            carried.leave_out(section, "swift_store_config_file", MISSING)
            raise _Unusable(f"its account is in {named}, which was not found")
        references = sections_in(file)
        reference = references.get(section.text("default_swift_reference") or "ref1", {})
        account |= {key: re.sub(r"""^(["'])(.*)\1$""", r"\2", value) for key, value in reference.items()}
    if not all(account.get(key) for key in ("auth_address", "user", "key")):
        raise _Unusable("a gateway logs in to Swift with auth_address, user and key, but one is missing")
    url = account["auth_address"] if "://" in account["auth_address"] else f"https://{account['auth_address']}"
    project, _, user = account["user"].rpartition(":")
    login: Entry = {"auth": "v1", "auth_url": url, "user": account["user"]}
    if account.get("auth_version") not in ("1", "1.0"):
        interface = (section.text("swift_store_endpoint_type") or "").removesuffix("URL") or None
        login = {"auth_url": keystone_v3_url(url), "user": user, "project": project, "interface": interface}
        login |= {"region": section.text("swift_store_region"), **domains(account.get, section, carried)}
    return {
        "type": "swift",
        "container": section.text("swift_store_container") or "glance",
        **login,
        "password_file": carried.add_file(f"store-{name}-password", account["key"]),
        "url": section.text("swift_store_endpoint"),
        "ca_file": carried.copy(f"store-{name}-ca.pem", section, "swift_store_cacert"),
    }


def _s3(name: str, section: Section, carried: Carried) -> Entry:
    host, bucket, access_key = (section.text(f"s3_store_{key}") for key in ("host", "bucket", "access_key"))
    secret = section.secret("s3_store_secret_key") if host and bucket and access_key else None
    if not (host and secret):
        raise _Unusable("a gateway needs host, bucket, access key and secret key of S3")
    scheme, _, place = host.rpartition("://")
    is_virtual = section.text("s3_store_bucket_url_format") == "virtual"
    at_amazon = re.match(r"s3[.-]([a-z]+(?:-[a-z]+)+-\d)\.amazonaws\.com", place)
    return {
        "type": "s3",
        "endpoint": f"{scheme or 'http'}://{f'{bucket}.' if is_virtual else ''}{place}",
        "bucket": bucket,
        "virtual_hosted": is_virtual or None,
        "access_key": access_key,
        "region": section.text("s3_store_region_name") or (at_amazon and at_amazon[1]),
        "secret_key_file": carried.add_file(f"store-{name}-secret", secret),
        "ca_file": carried.copy(f"store-{name}-ca.pem", section, "s3_store_cacert"),
    }


_KINDS: dict[str, Callable[[str, Section, Carried], Entry]] = {"file": _files, "rbd": _rbd, "swift": _swift, "s3": _s3}
