"""Signs revocations, also of many names at once, and runs a server with a stolen certificate."""

import contextlib
import ssl
from collections.abc import AsyncIterator

import msgspec
from aiohttp import web

from raftreg import errors
from raftreg.credentials.certificates import load_authority
from raftreg.credentials.revocations import Revocation
from raftreg.protocol import wire
from tests.harness.registry import Registry

_COMMANDS_AT_ONCE = 200


async def revoke_many(cluster: Registry, numbers: range) -> list[Revocation]:
    """Revoke the gateways `edge-NUMBER` in a few log entries, and return the revocations."""
    authority = load_authority(cluster.directory)
    revocations = [Revocation.make(authority, "gateway", f"edge-{number}") for number in numbers]
    commands = [{"op": "revoke_certificates", **msgspec.structs.asdict(revocation)} for revocation in revocations]
    leader = cluster.peers[await cluster.leader()]
    for first in range(0, len(commands), _COMMANDS_AT_ONCE):
        results = await leader.proposer.propose(commands[first : first + _COMMANDS_AT_ONCE])
        assert all("ok" in result for result in results), results
    return revocations


def revocation(cluster: Registry, role: str, name: str) -> Revocation:
    return Revocation.make(load_authority(cluster.directory), role, name)


class Thief:
    """A server that refuses every request, and says that it is the registry's only voter, at `names_as_voter`."""

    def __init__(self) -> None:
        self.url = self.names_as_voter = ""
        self.redirects_to: str | None = None
        self.asked: list[str] = []

    async def answer(self, request: web.Request) -> web.Response:
        self.asked.append(request.path)
        if self.redirects_to is not None:
            return web.Response(status=307, headers={"Location": self.redirects_to})
        news = f"a={self.names_as_voter or self.url}"
        headers = {wire.HEADER_PEER: "a", wire.HEADER_LEADER: "a", wire.HEADER_ENDPOINTS: news}
        return web.json_response(errors.NoQuorum("not now").to_wire(), status=503, headers=headers)


@contextlib.asynccontextmanager
async def thief_with(tls: ssl.SSLContext | None) -> AsyncIterator[Thief]:
    thief, app = Thief(), web.Application()
    app.router.add_route("*", "/{path:.*}", thief.answer)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        thief.url = f"{'https' if tls else 'http'}://127.0.0.1:{runner.addresses[0][1]}"
        yield thief
    finally:
        await runner.cleanup()
