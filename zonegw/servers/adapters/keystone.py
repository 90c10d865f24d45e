"""The adapter for Keystone: projects, and the tokens with which the operator's user acts in them.

Nova creates a backup or a server in the project of the token, and has no other way to name a project. So the user needs
a role in each project. With a member's token, the services themselves refuse what the project may not use.
"""

import copy
import threading
import time
from datetime import UTC, datetime
from enum import Enum, auto

import msgspec
from keystoneauth1.exceptions import ClientException
from keystoneauth1.identity import generic, v3
from keystoneauth1.identity.base import BaseIdentityPlugin

from raftreg.service.human_values import keystone_form
from zonegw.errors import ConfigError
from zonegw.openstack_client.service import Service, Token
from zonegw.servers.adapters.client import Client, Fields, ignoring
from zonegw.servers.errors import Refused, ServerError

KEYSTONE = Service("Keystone", "identity")
# A project's token expires with the operator's, and Nova uses it until the upload or the download begins.
_LOGIN_AGE_MAX_S = 300
# A token expires with its trust, so a trust is replaced after half of this lifetime.
_TRUST_S = 24 * 3600


class Project(msgspec.Struct):
    id: str
    name: str
    enabled: bool = True


class Membership(Enum):
    """Whether the operator's user has the members' role in a project."""

    NONE = auto()
    ONLY_MEMBER = auto()
    WITH_OTHER_ROLES = auto()


class _Trust(msgspec.Struct):
    id: str
    replace_at_s: float


class _Role(msgspec.Struct):
    id: str
    name: str


class Keystone:
    """The zone's projects, and tokens for them. Raises ConfigError if the members' `role` does not exist."""

    def __init__(self, client: Client, login: BaseIdentityPlugin, user: str, role: str) -> None:
        self._client = client
        self._user = user
        self._lock = threading.Lock()
        self._login = _unscoped(login, client)
        self._logged_in_s = time.monotonic()
        self._login_token = Token("", "")
        self._tokens: dict[tuple[str, bool], Token] = {}
        self._trusts: dict[str, _Trust] = {}
        self.joined: list[str] = []
        """The projects in which this command has given the user the role."""
        self.projects = {project.id: project for project in client.list_all(list[Project], "projects", "projects")}
        roles = {known.name.lower(): known for known in client.get("roles").read(list[_Role], "roles")}
        if role.lower() not in roles:
            raise ConfigError(f"Keystone has no role {role!r:.80}: name that of a project's members with --role")
        self._role = roles[role.lower()]

    def resolve_project(self, name_or_id: str) -> str:
        """Return the ID of a project that the operator has named. Keystone need not know an ID. Raises ConfigError."""
        if name_or_id in self.projects:
            return name_or_id
        ids = [project.id for project in self.projects.values() if project.name == name_or_id]
        if len(ids) > 1:
            raise ConfigError(f"several projects have the name {name_or_id!r}: give one of the IDs {', '.join(ids)}")
        project = ids[0] if ids else keystone_form(name_or_id)
        if not project:
            raise ConfigError(f"Keystone has no project {name_or_id!r:.80}: see `openstack project list`")
        return project

    def project_name(self, project: str) -> str:
        """Return the project's name, or its ID if Keystone doesn't know it."""
        return self.projects[project].name if project in self.projects else project

    def check_usable(self, project: str) -> None:
        """Raise ServerError if the project is missing or disabled."""
        if project not in self.projects:
            raise ServerError(
                f"Keystone has no project {project}: create it, or map it in [auth.projects] of the gateways. "
                "If it was deleted, skip it with --exclude-project"
            )
        if not self.projects[project].enabled:
            raise ServerError("its project is disabled in Keystone")

    def token(self, project: str) -> Token:
        """Return a token with all of the user's roles in the project. The members' role is granted if missing."""
        return self._cached_token(project, only_member=False)

    def member_token(self, project: str) -> Token:
        """Return a token with only the rights of the project's members. Their role is granted if missing."""
        return self._cached_token(project, only_member=True)

    def inspect_membership(self, project: str) -> tuple[Token | None, Membership]:
        """Return a token with the user's present roles in the project, if any, and its membership. Changes nothing."""
        with self._lock:
            self._refresh_login()
            with ignoring(401):  # the user has no role there
                secret, membership = self._issue_token({"project": {"id": project}})
                return Token(project, secret), membership
        return None, Membership.NONE

    def _cached_token(self, project: str, *, only_member: bool) -> Token:
        with self._lock:
            self._refresh_login()
            if (project, only_member) not in self._tokens:
                self._tokens[project, only_member] = Token(project, self._new_token(project, only_member))
            return self._tokens[project, only_member]

    def _refresh_login(self) -> None:
        """Log in again if the login is old, and then forget the tokens that were derived from it."""
        if time.monotonic() - self._logged_in_s > _LOGIN_AGE_MAX_S:
            self._logged_in_s = time.monotonic()
            self._login.invalidate()
        try:
            token = Token("", self._login.get_token(self._client.session) or "")
        except ClientException as error:
            raise Refused(f"can't log in again: {error}", None) from None
        if token != self._login_token:
            self._tokens.clear()
            self._login_token = token

    def _new_token(self, project: str, only_member: bool) -> str:
        self.check_usable(project)
        scope = {"project": {"id": project}}
        membership = Membership.NONE
        with ignoring(401):  # the user has no role there
            secret, membership = self._issue_token(scope)
        if membership is Membership.NONE:
            self._client.request("PUT", f"projects/{project}/users/{self._user}/roles/{self._role.id}")
            self.joined.append(project)
            secret, membership = self._issue_token(scope)
        if only_member and membership is Membership.WITH_OTHER_ROLES:
            secret, _ = self._issue_token({"OS-TRUST:trust": {"id": self._trust(project)}})
        return secret

    def _issue_token(self, scope: Fields) -> tuple[str, Membership]:
        """Return a new token for the scope, and the membership that its roles show."""
        identity = {"methods": ["token"], "token": {"id": self._login_token.secret}}
        body = {"auth": {"identity": identity, "scope": scope}}
        response = self._client.request("POST", "auth/tokens?nocatalog", body, token=self._login_token, is_change=False)
        roles = response.read(list[_Role], "token", "roles")
        return response.headers["X-Subject-Token"], self._membership({role.name.lower() for role in roles})

    def _membership(self, role_names: set[str]) -> Membership:
        member = self._role.name.lower()
        if member not in role_names:
            return Membership.NONE
        return Membership.WITH_OTHER_ROLES if role_names - {member, "reader"} else Membership.ONLY_MEMBER

    def _trust(self, project: str) -> str:
        """Return the ID of a trust from the user to itself, which is Keystone's way to a token with fewer roles."""
        now_s = self._client.now_s()
        if project not in self._trusts or now_s >= self._trusts[project].replace_at_s:
            expiry = datetime.fromtimestamp(now_s + _TRUST_S, UTC)
            trust = {
                "trustor_user_id": self._user,
                "trustee_user_id": self._user,
                "project_id": project,
                "impersonation": False,
                "roles": [{"id": self._role.id}],
                "expires_at": f"{expiry:%Y-%m-%dT%H:%M:%S.%fZ}",
            }
            response = self._client.request("POST", "OS-TRUST/trusts", {"trust": trust})
            self._trusts[project] = _Trust(response.read(str, "trust", "id"), now_s + _TRUST_S / 2)
        return self._trusts[project].id


def _unscoped(login: BaseIdentityPlugin, client: Client) -> BaseIdentityPlugin:
    """Return the same login without a project, if its type allows. Keystone may refuse to rescope a project's token."""
    if isinstance(login, generic.Password):
        unscoped: object = login.create_plugin(client.session, (3, 0), client.url)
    else:
        unscoped = copy.copy(login)
    if not isinstance(unscoped, v3.Password):
        return login
    unscoped.project_id = None
    unscoped.project_name = None
    unscoped.auth_ref = None
    unscoped.unscoped = True
    return unscoped
