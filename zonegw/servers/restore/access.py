"""Checks that the services accept the token with which a restore acts in each project. It changes nothing."""

from collections.abc import Callable, Iterator

from raftreg.service.human_values import listed
from zonegw.openstack_client.service import Token
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.keystone import Membership
from zonegw.servers.errors import Refused
from zonegw.servers.restore.server_plan import ServerPlan

_PROJECTS_SHOWN_MAX = 5
_Probe = Callable[[Token], None]


class AccessCheck:
    """Sends one read request per project and service, with the best token that needs no change in Keystone.

    Where the user lacks the members' role, a token of the login's project stands in. That still shows that Keystone
    issues such tokens, and that the service accepts them.
    """

    def __init__(self, cloud: Cloud) -> None:
        self._cloud = cloud
        self._tokens: dict[str, Token | None] = {}
        self._memberships: dict[str, Membership] = {}
        self._refusals: dict[tuple[str, _Probe], Refused | None] = {}

    def missing_access(self, plan: ServerPlan, *, with_ports: bool) -> Iterator[str]:
        """Yield a phrase for each service that the server needs, but whose request fails. Raises ServerError."""
        cloud = self._cloud
        token = self._token_for(plan.project)
        if token is None:
            yield "a token from Keystone for any project: check that its `[auth] methods` include `token`"
            return
        probes = [cloud.nova.check_access, cloud.gateway.check_access]
        if with_ports and plan.new_ports:
            probes.append(cloud.neutron.check_access)
        if plan.volumes and cloud.cinder.exists:
            probes.append(cloud.cinder.check_access)
        for probe in probes:
            if refusal := self._refusal(probe, token):
                yield f"access with a project's token ({refusal})"

    def _token_for(self, project: str) -> Token | None:
        if project not in self._tokens:
            keystone = self._cloud.keystone
            token, membership = keystone.inspect_membership(project)
            if membership is Membership.NONE:
                token, _ = keystone.inspect_membership(self._cloud.project)
            self._memberships[project] = membership
            self._tokens[project] = token
        return self._tokens[project]

    def _refusal(self, probe: _Probe, token: Token) -> Refused | None:
        key = token.project, probe
        if key not in self._refusals:
            try:
                probe(token)
                self._refusals[key] = None
            except Refused as error:
                self._refusals[key] = error
        return self._refusals[key]

    def unchecked_remarks(self) -> Iterator[str]:
        """Yield remarks on the projects in which a member's token could not be tried."""
        if projects := self._name_projects(Membership.NONE):
            yield (
                f"not checked: a member's access in {projects}, where the user lacks the role of --role; a restore or "
                "a drill grants it. Only a token of the login's project was tried"
            )
        if projects := self._name_projects(Membership.WITH_OTHER_ROLES):
            yield (
                f"not checked: a member's access in {projects}, where the user has further roles; a restore or a drill "
                "drops them through a Keystone trust. Only a token with all of the roles was tried"
            )

    def _name_projects(self, membership: Membership) -> str:
        projects = [project for project, actual in self._memberships.items() if actual is membership]
        names = sorted(map(self._cloud.keystone.project_name, projects))
        if hidden := names[_PROJECTS_SHOWN_MAX:]:
            names[_PROJECTS_SHOWN_MAX:] = [f"{len(hidden)} more"]
        return listed(names)
