"""Entries of `[[stores]]` in a gateway's configuration, and their check by `zonegw config check`."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from raftreg.service.settings import literal
from tests.harness.cli.in_process import run_main
from tests.harness.gateway import settings
from tests.harness.stores.swift_server import ACCOUNT, USER, Swift
from zonegw.cli.main import main

ACCEPTED, REFUSED = 0, 2
DEDUPLICATED = '[[stores]]\nname = "default"\ntype = "filesystem"\ndirectory = "data/data"\ndeduplicate = true\n'


def entry(kind: str, server: Swift, container: str, **more: Any) -> str:
    """Return the `[[stores]]` entry of a Swift container or an S3 bucket. A value of None in `more` omits its key."""
    login: dict[str, Any] = {"type": kind}
    if kind == "swift":
        login |= {"auth": "v1", "auth_url": server.auth_url, "user": f"{ACCOUNT}:{USER}", "container": container}
        login |= {"password_file": str(server.key_file)}
    else:
        login |= {"endpoint": server.url, "bucket": container, "access_key": f"{ACCOUNT}:{USER}"}
        login |= {"secret_key_file": str(server.key_file)}
    values = {name: value for name, value in (login | more).items() if value is not None}
    return "\n".join(["[[stores]]", *(f"{name} = {literal(value)}" for name, value in values.items())]) + "\n"


def directory_entry(name: str = "images", directory: str = "images", more: str = "") -> str:
    return f'[[stores]]\nname = "{name}"\ntype = "filesystem"\ndirectory = "{directory}"\n{more}\n'


async def check(at: Path, stores: str, status: int, top: str = "") -> str:
    """Configure a gateway in `at` with these stores, run `zonegw config check`, and return its output and errors.

    `top` is TOML for the beginning of the file, and `status` the expected exit status.
    """
    settings(at, more=stores)
    file = at / "zonegw.toml"
    file.write_text(top + file.read_text())
    return await asyncio.to_thread(run_main, main, "config", "check", "--config", file, status=status)


def named_entry(name: str, *, default: bool = False) -> str:
    """Return the `[[stores]]` entry of a filesystem store in the directory `name`, with its setting `default`."""
    return f'[[stores]]\nname = "{name}"\ntype = "filesystem"\ndirectory = "{name}"\ndefault = {str(default).lower()}\n'


def in_files(name="default", *, deduplicate=False):
    """Return the `[[stores]]` entry of a filesystem store in the directory `name`, with its setting `deduplicate`."""
    return (
        f'[[stores]]\nname = "{name}"\ntype = "filesystem"\ndirectory = "{name}"\n'
        f"deduplicate = {str(deduplicate).lower()}\n"
    )
