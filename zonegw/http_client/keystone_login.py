"""Login to Keystone v3 with a password or an application credential, for data stores and for token validation."""

from typing import Any

import aiohttp
import msgspec

from zonegw.http_client.responses import TooLong, whole_body

Document = dict[str, Any]


class _LoginResponse(msgspec.Struct):
    token: Document


def by_password(user: str, password: str, user_domain: str, project: str, project_domain: str) -> Document:
    """Build the body of a Keystone login with a password, for a project-scoped token."""
    who = {"name": user, "domain": {"name": user_domain}, "password": password}
    identity = {"methods": ["password"], "password": {"user": who}}
    scope = {"project": {"name": project, "domain": {"name": project_domain}}}
    return {"auth": {"identity": identity, "scope": scope}}


def by_application_credential(credential_id: str, secret: str) -> Document:
    """Build the body of a Keystone login with an application credential."""
    credential = {"id": credential_id, "secret": secret}
    return {"auth": {"identity": {"methods": ["application_credential"], "application_credential": credential}}}


def for_system(login: Document) -> Document:
    """Return a copy of the Keystone request `login` that requests a system-scoped token."""
    return {"auth": {"identity": login["auth"]["identity"], "scope": {"system": {"all": True}}}}


async def log_in(http: aiohttp.ClientSession, url: str, request: Document) -> tuple[str, Document]:
    """Log in to the Keystone API v3 at `url`, and return the token and Keystone's description of it.

    Raises PermissionError for refused credentials, ConnectionError for other responses without a token, and aiohttp's
    errors.
    """
    async with http.post(f"{url}/auth/tokens", json=request, allow_redirects=False) as response:
        if response.status in (401, 403):
            raise PermissionError(
                f"Keystone refuses these credentials ({response.status}): a name or secret is wrong, or the user has "
                "no role in the project"
            )
        token = response.headers.get("X-Subject-Token")
        if response.status == 404:
            raise ConnectionError("Keystone responded to a login with 404: its URL must end in /v3")
        if response.status != 201 or token is None:
            raise ConnectionError(f"Keystone responded to a login with {response.status}")
        try:
            return token, msgspec.json.decode(await whole_body(response), type=_LoginResponse).token
        except (TooLong, ValueError, RecursionError) as error:
            raise ConnectionError(f"Keystone's response to a login can't be read: {error}") from None
