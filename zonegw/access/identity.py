"""The identity of a client, as access rules, policy and audit use it. `zonegw.identity` establishes it."""

from dataclasses import dataclass

from zonegw.records import Actor

# The most roles that the registry accepts in a command's actor. It only records them.
ACTOR_ROLES_MAX = 64


@dataclass(frozen=True, slots=True)
class Scope:
    """A token's Keystone domains, and whether its project is the admin project. Static tokens have no domains."""

    user_domain_id: str | None = None
    project_domain_id: str | None = None
    is_admin_project: bool = True


@dataclass(frozen=True, slots=True)
class Service:
    """The identity of the OpenStack service that sent a valid X-Service-Token."""

    user: str
    project: str
    roles: frozenset[str]
    scope: Scope | None


@dataclass(frozen=True, slots=True)
class Identity:
    """An authenticated client: a user with roles in a project. The project owns the images that the user creates.

    `recognised` is the result of the policy rule `context_is_admin`, or None if that rule is Glance's default.
    `service_roles` are the roles of the service that sent the request for the user; as in Glance, they count for
    property protections. `scope` and `service` are inputs of the policy. `scope` is None if the stored
    validation of the token has none. `token_id` is the ID of a static token, by which it can be revoked.

    Gateways of different releases exchange identities: a new field needs a default, and no field may be renamed.
    """

    user: str
    project: str
    roles: frozenset[str]
    recognised: bool | None = None
    service_roles: frozenset[str] = frozenset()
    scope: Scope | None = None
    service: Service | None = None
    token_id: str | None = None

    def __hash__(self) -> int:
        """Hash only the user, project and roles, although equality covers all fields.

        Listing images hashes the identity once per image, and the nested fields are slow to hash.
        """
        return hash((self.user, self.project, self.roles))

    @property
    def is_admin(self) -> bool:
        return "admin" in self.roles if self.recognised is None else self.recognised

    @property
    def is_service(self) -> bool:
        """Whether an OpenStack service sent the request, either on its own behalf or with a service token beside the
        user's token.
        """
        return bool(self.service_roles) or "service" in self.roles

    def actor(self, zone: str, gateway: str, request_id: str | None) -> Actor:
        """Return this identity as the `Actor` record that registry commands carry for auditing."""
        return {
            "user": self.user,
            "project": self.project,
            "zone": zone,
            "gateway": gateway,
            "request_id": request_id,
            "roles": sorted(self.roles)[:ACTOR_ROLES_MAX],
            "admin": self.is_admin,
        }
