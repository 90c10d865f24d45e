"""A mock of Keystone whose projects come and go, and whose tokens expire by the accelerated clock."""

import datetime
import secrets
from pathlib import Path
from typing import Any

from aiohttp import web

from chaos.cluster.ports import HOST

ADMIN_PROJECT = "admin"
_TOKEN_LIFETIME = datetime.timedelta(hours=1)


class Keystone:
    """Validates the tokens of `issue_token`, and reports whether a project is in `projects`."""

    def __init__(self) -> None:
        self.projects = {ADMIN_PROJECT}
        app = web.Application()
        app.router.add_post("/v3/auth/tokens", self._log_in)
        app.router.add_get("/v3/auth/tokens", self._validate)
        app.router.add_get("/v3/projects/{id}", self._show_project)
        self._runner = web.AppRunner(app, access_log=None)

    async def start(self, directory: Path) -> dict[str, Any]:
        """Listen on loopback, and return the table [auth.keystone] for a gateway."""
        await self._runner.setup()
        await web.TCPSite(self._runner, HOST, 0).start()
        password_file = directory / "keystone-password"
        password_file.write_text("any password")
        url = f"http://{HOST}:{self._runner.addresses[0][1]}/v3"
        return {"url": url, "user": "glance", "project": "service", "password_file": str(password_file)}

    async def stop(self) -> None:
        await self._runner.cleanup()

    @staticmethod
    def issue_token(project: str) -> str:
        """Return a new token of a member of the project. That of ADMIN_PROJECT is an administrator's."""
        return f"{project}.{secrets.token_hex(8)}"

    async def _log_in(self, _request: web.Request) -> web.Response:
        headers = {"X-Subject-Token": self.issue_token(ADMIN_PROJECT)}
        return web.json_response(_token_of(ADMIN_PROJECT), status=201, headers=headers)

    async def _validate(self, request: web.Request) -> web.Response:
        project, _, _ = request.headers["X-Subject-Token"].partition(".")
        return web.json_response(_token_of(project), status=200 if project in self.projects else 404)

    async def _show_project(self, request: web.Request) -> web.Response:
        exists = request.match_info["id"] in self.projects
        return web.json_response({"project": {"enabled": True}}, status=200 if exists else 404)


def _token_of(project: str) -> dict[str, Any]:
    roles = ["admin", "member", "reader"] if project == ADMIN_PROJECT else ["member", "reader"]
    expiry = datetime.datetime.now(datetime.UTC) + _TOKEN_LIFETIME
    token = {
        "user": {"id": f"user-of-{project}"},
        "project": {"id": project},
        "roles": [{"name": role} for role in roles],
        "expires_at": expiry.strftime("%Y-%m-%dT%H:%M:%SZ"),
    }
    return {"token": token}
