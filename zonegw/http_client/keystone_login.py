"""Logins to Keystone v3 with a password or an application credential, for data stores and for the check of tokens."""

from typing import Any

import aiohttp
import msgspec

from zonegw.http_client.answers import TooLong, whole_body

Document = dict[str, Any]


class _Answer(msgspec.Struct):
    token: Document


def by_password(user: str, password: str, user_domain: str, project: str, project_domain: str) -> Document:
    """The request for a token of a project."""
    who = {"name": user, "domain": {"name": user_domain}, "password": password}
    identity = {"methods": ["password"], "password": {"user": who}}
    scope = {"project": {"name": project, "domain": {"name": project_domain}}}
    return {"auth": {"identity": identity, "scope": scope}}


def by_application_credential(credential_id: str, secret: str) -> Document:
    """The request for a token of the credential's project."""
    credential = {"id": credential_id, "secret": secret}
    return {"auth": {"identity": {"methods": ["application_credential"], "application_credential": credential}}}


def for_system(login: Document) -> Document:
    """The same login for a token of the whole system."""
    return {"auth": {"identity": login["auth"]["identity"], "scope": {"system": {"all": True}}}}


async def log_in(http: aiohttp.ClientSession, url: str, request: Document) -> tuple[str, Document]:
    """The token, and its description. `url` is that of the API v3.

    Raises PermissionError for refused credentials, ConnectionError for other answers without a token, and errors of
    aiohttp.
    """
    async with http.post(f"{url}/auth/tokens", json=request, allow_redirects=False) as answer:
        if answer.status in (401, 403):
            raise PermissionError(
                f"Keystone refuses these credentials ({answer.status}): a name or secret is wrong, or the user has no "
                "role in the project"
            )
        token = answer.headers.get("X-Subject-Token")
        if answer.status == 404:
            raise ConnectionError("Keystone answered a login with 404: its URL must end in /v3")
        if answer.status != 201 or token is None:
            raise ConnectionError(f"Keystone answered a login with {answer.status}")
        try:
            return token, msgspec.json.decode(await whole_body(answer), type=_Answer).token
        except (TooLong, ValueError, RecursionError) as error:
            raise ConnectionError(f"Keystone's answer to a login can't be read: {error}") from None
