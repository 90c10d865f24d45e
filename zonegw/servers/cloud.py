"""The services of one zone, for an administrator who also acts as a member of each project.

Nova makes a backup or a server in the project of the token, and has no other way to name one. So the operator's user
needs a role in each project. With a member's token, the services themselves refuse what the project may not use.
"""

import contextlib
import copy
import re
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import cached_property
from typing import Any

import requests
from keystoneauth1.exceptions import ClientException, EndpointNotFound
from keystoneauth1.identity import generic, v3
from keystoneauth1.identity.base import BaseIdentityPlugin
from keystoneauth1.session import Session
from openstack.config.cloud_region import CloudRegion

from raftreg.service.human_values import keystone_form
from zonegw.errors import ConfigError
from zonegw.servers.adapters.cloud import Cloud as TypedCloud
from zonegw.servers.errors import Refused, ServerError
from zonegw.takeover.login import endpoint_of

Document = dict[str, Any]

KEYSTONE, NOVA, NEUTRON, CINDER, GATEWAY = "Keystone", "Nova", "Neutron", "Cinder", "the gateway"
TASK, ROOT_DEVICE = "OS-EXT-STS:task_state", "OS-EXT-SRV-ATTR:root_device_name"
# Rocky's, which lists flavors with their extra specs.
_NOVA_VERSION = "2.61"
# They add: full host names, more characters in the names of keys, host names, reasons of locks, rules of groups.
_LATER_NOVA_VERSIONS = ("2.94", "2.92", "2.90", "2.73", "2.64")
# That of Queens, which has shared volumes.
_CINDER_VERSION = "3.50"
_TYPES = {NOVA: "compute", NEUTRON: "network", CINDER: "block-storage", GATEWAY: "image"}
_REPEATED: dict[str, Any] = {
    "connect_retries": 3, "status_code_retries": 3, "retriable_status_codes": [429, 500, 502, 503, 504],
}  # fmt: skip
# A server comes with up to 64 KiB of user data.
_PAGE_ITEMS = 200
_MESSAGE_CHARS_MAX = 300
# A project's token ends with the operator's, and Nova uses it until the upload or the download begins.
_LOGIN_AGE_MAX_S = 300
_TRUST_S = 24 * 3600


class Cloud(TypedCloud):
    """Logs in, and checks the user, the gateway and the role: raises ConfigError. Methods raise ServerError, and may be
    called from any thread. `role` is that of a project's members."""

    def __init__(self, session: Session, chosen: CloudRegion, role: str) -> None:
        super().__init__(session, chosen, role)
        self._session, self._role = session, role
        self._lock = threading.Lock()
        self._tokens: dict[tuple[str, bool], str] = {}
        self._tokens_from: str | None = None
        self._projects_by_token: dict[str | None, str] = {}
        self._trusts: dict[str, str] = {}
        self._logged_in_s, self._clock_s = time.monotonic(), time.time() - time.monotonic()
        self.joined = self.keystone.joined
        """The projects in which the user has been given the role."""
        if not isinstance(auth := session.auth, BaseIdentityPlugin):
            raise ConfigError("this command needs a login at Keystone: name a cloud with a user and a password")
        try:
            access = auth.get_access(session)
            self._urls = {KEYSTONE: re.sub(r"(/v3)?/*$", "", auth.auth_url or "", count=1) + "/v3"}
            for name, kind in _TYPES.items():
                with contextlib.suppress(EndpointNotFound):
                    self._urls[name] = re.sub(r"(/v2(\.0)?)?/*$", "", endpoint_of(chosen, kind) or "", count=1)
        except ClientException as error:
            raise Refused(f"can't log in: {error}", None) from None
        if not access.project_id or "applicationcredential" in str(chosen.config.get("auth_type")):
            raise ConfigError(
                "this login can't act in other projects: log in to a project as an administrator, with a password "
                "and not with an application credential"
            )
        self.user, self.project = str(access.user_id), access.project_id
        if self.has(CINDER) and not re.search("/v3(/|$)", self._urls[CINDER]):
            self._urls[CINDER] += f"/v3/{self.project}"
        self._parent_login = _unscoped(auth, session, self._urls[KEYSTONE])
        self.zone = self._own_zone(access.username)
        self.projects: dict[str, Document] = {one["id"]: one for one in self.each(KEYSTONE, "projects", "projects")}
        roles = {one["name"].lower(): one["id"] for one in self.ask(KEYSTONE, "GET", "roles")["roles"]}
        if role.lower() not in roles:
            raise ConfigError(f"Keystone has no role {role!r:.80}: name that of a project's members with --role")
        self._role_id = roles[role.lower()]

    def _own_zone(self, user: str | None) -> str:
        if (overview := self.find(GATEWAY, "zonegw/v1/overview")) is None:
            raise ConfigError(f"{self._urls[GATEWAY]} is no gateway: choose a cloud whose image service is one")
        if overview["status"] is None:
            raise ConfigError(
                f"{user} is no administrator of this zone: log in as one, or see `operate_zone` in policy"
            )
        return str(overview["zone"])

    def project_named(self, typed: str) -> str:
        """The ID of a project that the operator has named. Keystone need not know an ID. Raises ConfigError."""
        if typed in self.projects:
            return typed
        found = [one["id"] for one in self.projects.values() if one["name"] == typed]
        if len(found) > 1:
            raise ConfigError(f"several projects have the name {typed!r}: give one of the IDs {', '.join(found)}")
        if not (project := found[0] if found else keystone_form(typed)):
            raise ConfigError(f"Keystone has no project {typed!r:.80}: see `openstack project list`")
        return project

    def has(self, service: str) -> bool:
        """Whether the service catalogue has it in this region."""
        return bool(self._urls.get(service))

    def name_of(self, project: str) -> str:
        return str(self.projects.get(project, {}).get("name", project))

    def now_s(self) -> float:
        """The time by the gateway's clock, which dates the images."""
        return time.monotonic() + self._clock_s

    # Requests.

    def ask(
        self, service: str, method: str, path: str, body: Any = None, token: str | None = None, **query: Any
    ) -> Any:
        """The answer's document, as the operator or with a project's `token`. Two arguments are no part of the query:
        `version`, another microversion of Nova, and `repeat`, whether to retry, by default all but a POST."""
        answer = self._send(service, method, path, body, token, query)
        try:
            return answer.json() if answer.content else None
        except ValueError:
            raise Refused(f"{service} at {self._urls[service]} answers, but not with JSON", None) from None

    def find(self, service: str, path: str, method: str = "GET", token: str | None = None, **query: Any) -> Any:
        """The same, with None for what does not exist."""
        try:
            return self.ask(service, method, path, None, token, **query)
        except Refused as error:
            if error.status != 404:
                raise
            return None

    def each(self, service: str, path: str, key: str, **query: Any) -> Iterator[Document]:
        """The items of all pages of a list."""
        marker: Document = {}
        while True:
            page = self.ask(service, "GET", path, limit=_PAGE_ITEMS, **query, **marker)
            yield from page[key]
            links = {link["rel"]: link["href"] for link in page.get(f"{key}_links", ())} or page.get("links", page)
            if not (has_next := links.get("next")) and page.get("truncated"):
                raise ConfigError(f"{service} lists only some of its {key}: raise its `list_limit`")
            if not (has_next and page[key]):
                return
            marker = {"marker": page[key][-1]["id"]}

    def in_neutron(self, collection: str, **query: Any) -> list[Document]:
        """A whole list. A Neutron without routers or security groups has none."""
        try:
            return list(self.each(NEUTRON, f"v2.0/{collection}", collection.replace("-", "_"), **query))
        except Refused as error:
            if error.status != 404 or self.find(NEUTRON, f"v2.0/{collection}", limit=1) or collection == "ports":
                raise
            return []

    @cached_property
    def nova_version(self) -> str:
        """The highest microversion that Nova has, and that a restore can use."""
        for version in _LATER_NOVA_VERSIONS:
            try:
                self.ask(NOVA, "GET", "flavors", limit=1, version=version)
                return version
            except Refused as error:
                if error.status != 406:
                    raise
        return _NOVA_VERSION

    def has_nova(self, version: str) -> bool:
        return int(self.nova_version[2:]) >= int(version[2:])

    def servers(self, **query: Any) -> Iterator[Document]:
        """Servers of all projects."""
        for server in self.each(NOVA, "servers/detail", "servers", all_tenants=1, **query):
            server.pop("OS-EXT-SRV-ATTR:user_data", None)
            yield server

    def server(self, server_id: str) -> Document | None:
        found = self.find(NOVA, f"servers/{server_id}")
        return None if found is None else dict(found["server"])

    def _send(
        self, service: str, method: str, path: str, body: Any, token: str | None, query: Document
    ) -> requests.Response:
        if not self.has(service):
            raise Refused(f"the service catalogue has no endpoint of type {_TYPES[service]} in this region", None)
        version, repeat = query.pop("version", _NOVA_VERSION), query.pop("repeat", method != "POST")
        headers = {"OpenStack-API-Version": f"compute {version}", "Accept": "application/json"}
        url = self._urls[service]
        if service == CINDER:  # its address may end with the token's project
            headers["OpenStack-API-Version"] = f"volume {_CINDER_VERSION}"
            url = url.replace(f"/v3/{self.project}", f"/v3/{self._projects_by_token.get(token, self.project)}")
        headers |= {"X-Auth-Token": token} if token else {}
        if method == "PATCH":
            headers["Content-Type"] = "application/openstack-images-v2.1-json-patch"
        try:
            answer = self._session.request(
                f"{url}/{path}", method, json=body, params=query, headers=headers, raise_exc=False,
                authenticated=token is None, log=False, **(_REPEATED if repeat else {}),
            )  # fmt: skip
        except ClientException as error:
            raise Refused(f"no answer from {service}: {error}", None) from None
        if answer.status_code >= 400:
            raise Refused(f"{service} answers {answer.status_code}: {_message(answer)}", answer.status_code)
        if service == GATEWAY and "Date" in answer.headers:
            self._clock_s = parsedate_to_datetime(answer.headers["Date"]).timestamp() - time.monotonic()
        return answer

    # Acting as a project.

    def token_in(self, project: str, *, only_member: bool = False) -> str:
        """A token of the project, in which the user is given the role if it lacks it. With `only_member`, the token
        has none of the user's other roles there."""
        with self._lock:
            if time.monotonic() - self._logged_in_s > _LOGIN_AGE_MAX_S:
                self._logged_in_s = time.monotonic()
                self._parent_login.invalidate()
            try:
                own = self._parent_login.get_token(self._session)
            except ClientException as error:
                raise Refused(f"can't log in again: {error}", None) from None
            if own != self._tokens_from:
                self._tokens, self._tokens_from = {}, own
            if (project, only_member) not in self._tokens:
                self._tokens[project, only_member] = self._new_token(project, only_member)
                self._projects_by_token[self._tokens[project, only_member]] = project
            return self._tokens[project, only_member]

    def _new_token(self, project: str, only_member: bool) -> str:
        if problem := self.why_unusable(project):
            raise ServerError(problem)
        scope, role = {"project": {"id": project}}, self._role.lower()
        try:
            token, roles = self._issue(scope)
        except Refused as error:
            if error.status != 401:
                raise
            token, roles = "", set()
        if role not in roles:
            self._join(project)
            token, roles = self._issue(scope)
        if only_member and roles - {role, "reader"}:
            token, _ = self._issue({"OS-TRUST:trust": {"id": self._trust(project)}})
        return token

    def why_unusable(self, project: str) -> str | None:
        if project not in self.projects:
            return (
                f"Keystone has no project {project}: create it, or map it in [auth.projects] of the gateways. "
                "If it was deleted, delete its servers too"
            )
        return None if self.projects[project].get("enabled", True) else "its project is disabled in Keystone"

    def _issue(self, scope: Document) -> tuple[str, set[str]]:
        body = {"auth": {"identity": {"methods": ["token"], "token": {"id": self._tokens_from}}, "scope": scope}}
        answer = self._send(KEYSTONE, "POST", "auth/tokens?nocatalog", body, self._tokens_from, {})
        return answer.headers["X-Subject-Token"], {role["name"].lower() for role in answer.json()["token"]["roles"]}

    def _join(self, project: str) -> None:
        self.ask(KEYSTONE, "PUT", f"projects/{project}/users/{self.user}/roles/{self._role_id}")
        self.joined.append(project)

    def _trust(self, project: str) -> str:
        """A trust of the user to itself is Keystone's way to a token with fewer roles."""
        if project not in self._trusts:
            trust = {
                "trustor_user_id": self.user, "trustee_user_id": self.user, "project_id": project,
                "impersonation": False, "roles": [{"id": self._role_id}],
                "expires_at": f"{datetime.fromtimestamp(self.now_s() + _TRUST_S, UTC):%Y-%m-%dT%H:%M:%S.%fZ}",
            }  # fmt: skip
            self._trusts[project] = self.ask(KEYSTONE, "POST", "OS-TRUST/trusts", {"trust": trust})["trust"]["id"]
        return self._trusts[project]


def _unscoped(login: BaseIdentityPlugin, session: Session, url: str) -> BaseIdentityPlugin:
    """Return the same login without a project, if its type allows. Keystone may refuse to rescope a project's token."""
    twin = login.create_plugin(session, (3, 0), url) if isinstance(login, generic.Password) else copy.copy(login)
    if not isinstance(twin, v3.Password):
        return login
    twin.project_id, twin.project_name, twin.auth_ref, twin.unscoped = None, None, None, True
    return twin


def _message(answer: requests.Response) -> str:
    """Each service wraps its message differently."""
    text = answer.text
    with contextlib.suppress(ValueError, AttributeError, StopIteration):
        document = answer.json()
        text = next(
            one["message"] for one in (document, *document.values()) if isinstance(one, dict) and "message" in one
        )
    return " ".join(re.sub(r"<[^>]*>", " ", str(text)).split())[:_MESSAGE_CHARS_MAX]


def seconds_of(time_text: str) -> float:
    """A time of Nova, Cinder or the gateway, in seconds since 1970."""
    return datetime.fromisoformat(time_text.removesuffix("Z")).replace(tzinfo=UTC).timestamp()
