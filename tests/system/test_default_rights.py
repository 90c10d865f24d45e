"""Each kind of credential, made by its command with defaults, is tried on every route of both programs.

The routes come from the OpenAPI documents and the listener for other zones, and the expected refusals from the table of
rights. Besides, only the credentials in `READERS` may ever be shown a private backup, and it must stay unchanged.
"""

import asyncio
import contextlib
import functools
import json
import re
import ssl
from importlib.resources import files
from types import SimpleNamespace

import aiohttp
import pytest

from raftreg.api import rights
from raftreg.cli.main import main as raftreg
from raftreg.client.configured import tls_directory
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject
from raftreg.model import access
from raftreg.protocol import wire
from tests.harness.cli.in_process import output
from tests.harness.cli.processes import peer_arguments, serving
from tests.harness.gateway import FORMATS, OCTETS
from tests.harness.images_api.routes import NAMED, SENT
from tests.harness.registry import free_ports, until
from tests.harness.serving_peers import wait_until_ready
from zonegw.blobs.remote.protocol import DATA_PATH
from zonegw.cli.main import main as zonegw
from zonegw.config.gateway import load
from zonegw.main import Gateway

pytestmark = pytest.mark.slow

SECRET = "payroll-of-alice"
# Each certificate, with its columns in the table of rights.
CERTIFICATES = {
    "clients/operator": {"operator"},
    "a": {"peer"},
    "replica": {"observer"},
    "gateways/fra-2": {"gateway"},
    "gateways/lon-1": {"gateway"},
    "gateways/new-1": {"gateway"},
    "clients/orders": {"client", "client:ids"},
    "clients/monitor": {"client", "client:monitor"},
    "clients/read": {"client", "client:read"},
    "clients/write": {"client", "client:read", "client:write"},
    "joiner": {"joiner"},
}
ZONE_ROUTES = {"gateways/lon-1": rights.RESTRICTED_ROUTES, "gateways/new-1": rights.NEW_ZONE_ROUTES}
READERS = {"clients/operator", "a", "replica", "gateways/fra-2", "clients/read", "clients/write", "alice", "admin"}
WRITERS = {"clients/operator", "gateways/fra-2", "clients/write", "alice", "admin"}


def documented(package):
    """Return each route of a program's OpenAPI document, with whether it is open to callers without a token."""
    paths = json.loads((files(package) / "openapi.json").read_bytes())["paths"]
    return {
        f"{method.upper()} {path}": {} in (operation.get("security", [None]) or [{}])
        for path, operations in paths.items()
        for method, operation in operations.items()
        if method != "parameters"
    }


@contextlib.asynccontextmanager
async def installation(directory):
    """Run the README's example, with a private backup of alice, and issue one credential of each kind."""
    home = directory / "registry"
    file = directory / "fra" / "zonegw.toml"
    api, interzone, observer = free_ports(3)

    async def operator(*words):
        return await output(raftreg, [*words, "--config", home], 0)

    await output(raftreg, ["init", home, *peer_arguments("a"), "--observer", f"replica=127.0.0.1:{observer}"], 0)
    with serving(home / "a"):
        await asyncio.to_thread(wait_until_ready, home, "a")
        token = json.loads(await operator("gateway", "add", "fra-1", "--zone", "fra", "--json"))["token"]
        ports = ["--listen", f"127.0.0.1:{api}", "--interzone-port", interzone]
        await output(zonegw, ["init", "--join", token, "--address", "127.0.0.1", "--config", file, *ports], 0)
        await operator("zone", "add", "lon", "--project", "bob")
        add = ["certificate", "add", home]
        await output(
            raftreg, [*add, "--client=orders", *(f"--gateway={g}={g[:3]}" for g in ("fra-2", "lon-1", "new-1"))], 0
        )
        for kind in access.FULL - access.DEFAULT:
            await output(raftreg, [*add, "--client", kind, "--access", kind], 0)
        certificates.issue(certificates.load_authority(home), Subject("joiner", "joiner"), home / "joiner" / "tls")
        tokens = {"nobody": None}
        for user, options in {"alice": [], "bob": [], "admin": ["--role", "admin"]}.items():
            words = ["token", "create", "--config", file, "--user", user, "--project", user, "--json", *options]
            tokens[user] = json.loads(await output(zonegw, words, 0))["token"]
        async with Gateway(load(file)) as gateway, aiohttp.ClientSession() as http:
            registry = load(file).endpoints[0]
            site = SimpleNamespace(home=home, http=http, tokens=tokens, gateway=gateway, operator=operator)
            site.urls = {
                "registry": registry,
                "images": f"http://127.0.0.1:{api}",
                "zones": f"https://127.0.0.1:{interzone}",
            }
            await add_backup(site)
            yield site


async def add_backup(site):
    headers = {"X-Auth-Token": site.tokens["alice"]}
    url = site.urls["images"]

    async def is_ready():
        return (await send(site, "nobody", "GET", f"{url}/readyz"))[0] == 200

    async def is_registered():
        return SECRET in await site.operator("image", "list", "--status", "active", "--json")

    await until(is_ready)
    fields = {"name": SECRET, "visibility": "private", "image_type": "backup", "instance_uuid": "web", **FORMATS}
    async with site.http.post(f"{url}/v2/images", json=fields, headers=headers) as response:
        site.uuid = (await response.json())["id"]
    upload = await send(site, "alice", "PUT", f"{url}/v2/images/{site.uuid}/file", data=SECRET * 99, headers=OCTETS)
    assert upload[0] == 204
    await until(is_registered)
    site.image = json.loads(await site.operator("image", "show", site.uuid, "--json"))


async def send(site, holder, method, url, headers=None, **options):
    """Send a request with a token or certificate. Return the status and the body, of a stream only its beginning."""
    headers = dict(headers or {})
    if site.tokens.get(holder):
        headers["X-Auth-Token"] = site.tokens[holder]
    if holder in CERTIFICATES:
        options["ssl"] = context_of(site.home / holder)
    body = b""
    async with site.http.request(method, url, headers=headers, allow_redirects=False, **options) as response:
        while piece := await response.content.readany():
            body += piece
            if url.endswith("/changes") and b"heartbeat" in body:
                break
        return response.status, body + str(response.headers).encode()


@functools.cache
def context_of(directory):
    tls = tls_directory(directory / "tls")
    context = ssl.create_default_context(cafile=tls.ca)
    context.load_cert_chain(tls.cert, tls.key)
    context.check_hostname = False
    return context


def fill(route, names):
    method, path = route.split()
    return method, re.sub(r"\{(\w+)}", lambda match: names.get(match[1], "1"), path)


async def try_registry(site, holder):
    name = holder.rpartition("/")[2]
    zone = name[:3] if holder.startswith("gateways") else "fra"
    names = {"zone": zone, "gateway": name, "join": name, "project": "bob", "file": "main.js", "server": "web"}
    names |= {"image": "999" if holder in WRITERS else site.uuid, "voter": "none"}
    for route in documented("raftreg.api"):
        listed = route.replace("HEAD ", "GET ")
        method, path = fill(route, names)
        options = {"params": {"after": "1.0"}} if path.endswith("/changes") else {}
        if method not in ("GET", "HEAD"):
            options["json"] = {}
        status, body = await send(site, holder, method, site.urls["registry"] + path, **options)
        is_allowed = CERTIFICATES[holder] & rights.ROUTES[listed].keys() and listed in ZONE_ROUTES.get(holder, [listed])
        # Such a gateway may ask to register its zone, which is then refused.
        is_registration = holder == "gateways/new-1" and route.startswith(f"PUT {wire.PREFIX}/zones/") and is_allowed
        assert (status == 403) == (is_registration or not is_allowed), (holder, route, status, body)
        yield route, body


async def try_images_api(site, holder):
    names = NAMED | {"id": site.uuid, "image": site.uuid, "zone": "fra", "file": "main.js", "part": "tags"}
    for route, is_open in documented("zonegw.api").items():
        if holder in WRITERS and not route.startswith("GET"):
            continue
        method, path = fill(route, names)
        status, body = await send(site, holder, method, site.urls["images"] + path, **SENT.get(route, {}))
        assert (status == 401) == (holder == "nobody" and not is_open), (holder, route, status, body)
        if holder == "bob" and site.uuid in path:
            assert status in (403, 404), (route, status, body)
        yield route, body


async def try_other_zones(site, holder):
    names = {"key": site.image["locations"][0]["key"], "start": "0"}
    routers = (runner.app.router for runner in site.gateway.listeners.runners)
    served = ([f"{route.method} {route.resource.canonical}" for route in router.routes()] for router in routers)
    routes = next(routes for routes in served if f"GET {DATA_PATH}/{{key}}" in routes)
    requests = [fill(route, names) for route in routes]
    responses = await asyncio.gather(
        *(send(site, holder, method, site.urls["zones"] + path) for method, path in requests)
    )
    for route, (status, body) in zip(routes, responses, strict=True):
        if holder not in ("gateways/fra-2", "gateways/lon-1"):
            assert status == (503 if holder == "gateways/new-1" else 403), (holder, route, status, body)
        yield route, body


async def test_each_credential_gets_only_its_routes_and_only_readers_learn_of_a_private_backup(tmp_path):
    async with installation(tmp_path) as site:
        trials = [(holder, try_routes) for holder in CERTIFICATES for try_routes in (try_registry, try_other_zones)]
        trials += [(holder, try_images_api) for holder in site.tokens]
        informed = {}
        for holder, try_routes in trials:
            async for route, body in try_routes(site, holder):
                if SECRET.encode() in body:
                    informed.setdefault(holder, []).append(route)
        assert informed.keys() == READERS, informed
        assert json.loads(await site.operator("image", "show", site.uuid, "--json")) == site.image
        assert "new" not in json.loads(await site.operator("zone", "list", "--json"))["zones"]
