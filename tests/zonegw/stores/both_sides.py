"""A real Glance and a real zone for the tests of `zonegw glance`, which drive both through HTTP and the command."""

import asyncio
import contextlib
import io
import json
import os
import threading
from functools import partial

from ops.dev import glance
from tests.harness.gateway import running
from tests.harness.registry import registry
from zonegw.cli.main import main

FORMATS = {"disk_format": "raw", "container_format": "bare"}
WRITES = (
    *(f"{verb}_image" for verb in ("add", "modify", "delete", "upload")),
    *(f"{verb}_member" for verb in ("add", "modify", "delete")), "deactivate", "reactivate",
)  # fmt: skip


def command(directory, *arguments):
    """The exit status, and the report, or the error of a command that has none."""
    with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(io.StringIO()) as errors:
        ended = main(["glance", *arguments, "--json", "--config", str(directory / "zonegw.toml")])
    return ended, json.loads(out.getvalue()) if out.getvalue() else errors.getvalue()


def set_policy(server, **rules):
    """Glance reads the file again when its time has grown, but keeps the rules that it lacks."""
    others = (*WRITES, "get_image", "get_member", "tasks_api_access", "fetch_image_location")
    rules = dict.fromkeys(others, "rule:context_is_admin") | {"context_is_admin": "role:admin"} | rules
    before = server.policy.stat().st_mtime
    server.policy.write_text(json.dumps(rules))
    os.utime(server.policy, (before + 2, before + 2))


def freeze(server, **rules):
    set_policy(server, **dict.fromkeys(WRITES, "!"), **rules)


def emptied(server):
    """As if it were new: one takes seconds to start."""
    set_policy(server)
    with server.database() as sql:
        for table in ("image_locations", "image_members", "image_properties", "image_tags", "images"):
            sql.execute(f"DELETE FROM {table}")
    for file in server.files.iterdir():
        if file.is_file():
            file.unlink()
    return server


def change(server, uuid, **columns):
    """What no request does."""
    with server.database() as sql:
        sql.execute(
            f"UPDATE images SET {', '.join(f'{name} = ?' for name in columns)} WHERE id = ?", [*columns.values(), uuid]
        )


def rename(ask, uuid, name):
    ask("PATCH", f"images/{uuid}", [{"op": "replace", "path": "/name", "value": name}])


def files_of(server, name="local"):
    return f'[[stores]]\nname = "{name}"\ntype = "filesystem"\ndirectory = "{server.files}"\n'


class Sides:
    """`here` asks the gateway as an administrator; the commands go to `server`."""

    def __init__(self, directory, zone, server):
        self.directory, self.zone, self.server = directory, zone, server
        self.here = partial(glance.ask, zone.url, zone.tokens["root"])

    def add_here(self, data, **attributes):
        uuid = self.here("POST", "images", FORMATS | attributes)["id"]
        if data is not None:
            self.here("PUT", f"images/{uuid}/file", data)
        return uuid

    def attempt(self, verb, *arguments):
        login = () if verb == "undo" else ("--os-cloud", "any", "--endpoint", self.server.url)
        return command(self.directory, verb, *arguments, *login)

    def run(self, *arguments, problems=None):
        """The report. `problems` has words of the reason for each ID; without any, the command must succeed."""
        status, report = self.attempt(*arguments)
        assert status == bool(problems), report
        found = {one["id"] for one in report["problems"]} - {"stopped"}
        assert found == set(problems or ()), report
        for subject, words in (problems or {}).items():
            assert words in about(report, subject), report
        return report


def about(report, subject):
    return " ".join(one["reason"] for one in report["problems"] + report["notes"] if one["id"] == subject)


@contextlib.contextmanager
def sides(directory, server, monkeypatch, stores=None, **options):
    """The zone runs in a thread, so that a test can be a plain function."""
    (directory / "clouds.yaml").write_text(json.dumps({"clouds": {"any": server.cloud()}}))
    monkeypatch.setenv("OS_CLIENT_CONFIG_FILE", str(directory / "clouds.yaml"))
    stack = contextlib.AsyncExitStack()

    async def start():
        cluster = await stack.enter_async_context(registry(directory))
        more = files_of(server) if stores is None else stores
        zone = await stack.enter_async_context(running(directory, registry=cluster, more=more, **options))
        await zone.drained()
        return zone

    loop = asyncio.new_event_loop()
    (thread := threading.Thread(target=loop.run_forever)).start()
    try:
        yield Sides(directory, asyncio.run_coroutine_threadsafe(start(), loop).result(), server)
    finally:
        try:
            asyncio.run_coroutine_threadsafe(stack.aclose(), loop).result()
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.close()
