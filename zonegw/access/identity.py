"""The identity of a client, as access rules, policy and audit use it. `zonegw.identity` establishes it."""

from dataclasses import dataclass

from zonegw.records import Actor

# Roles that the registry accepts in a command. It only records them.
ACTOR_ROLES_MAX = 64


@dataclass(frozen=True, slots=True)
class Scope:
    """What a token says beside user, project and roles. Static tokens are in no domain."""

    user_domain_id: str | None = None
    project_domain_id: str | None = None
    is_admin_project: bool = True


@dataclass(frozen=True, slots=True)
class Service:
    """The owner of a valid X-Service-Token."""

    user: str
    project: str
    roles: frozenset[str]
    scope: Scope | None


@dataclass(frozen=True, slots=True)
class Identity:
    """A user in a project. The project owns the images that the user creates.

    `recognised`: what the policy's rule `context_is_admin` says, if it is not that of Glance. `service_roles` are those
    of the service that sent the request for the user; they count for property protections, as in Glance. `scope` and
    `service` are for the policy. `scope` is None if an earlier release has checked the token.

    Gateways of different releases exchange identities: a new field needs a default, and none may be renamed.
    """

    user: str
    project: str
    roles: frozenset[str]
    recognised: bool | None = None
    service_roles: frozenset[str] = frozenset()
    scope: Scope | None = None
    service: Service | None = None

    def __hash__(self) -> int:
        """Equality covers all fields. A list hashes the identity for each image, and the nested ones are slow."""
        return hash((self.user, self.project, self.roles))

    @property
    def is_admin(self) -> bool:
        return "admin" in self.roles if self.recognised is None else self.recognised

    @property
    def is_service(self) -> bool:
        """Whether a service has sent the request, for itself or with its token beside the user's."""
        return bool(self.service_roles) or "service" in self.roles

    def actor(self, zone: str, gateway: str, request_id: str | None) -> Actor:
        """The identity as commands carry it, for audit."""
        return {
            "user": self.user,
            "project": self.project,
            "zone": zone,
            "gateway": gateway,
            "request_id": request_id,
            "roles": sorted(self.roles)[:ACTOR_ROLES_MAX],
            "admin": self.is_admin,
        }
