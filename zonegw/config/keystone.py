"""[auth.keystone] of zonegw.toml: how the gateway validates its clients' tokens with Keystone.

[auth]
methods = ["tokens", "keystone"]        static tokens for service accounts, Keystone's for everybody

[auth.keystone]
url = "https://keystone.example/v3"
user = "glance"
password_file = "keystone-password"     secrets are in files of their own
project = "service"
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from raftreg.service.settings import Amount, AmountOrZero, ExistingFile, Text, require
from zonegw.config.stores import Url

CACHE_MAX_S = 300


@dataclass(frozen=True, slots=True)
class KeystoneAuth:
    """Settings for validating tokens with Keystone, including the gateway's service account.

    The account is a user with a project, or an application credential. It needs a role that may validate tokens:
    `service` or `admin`.
    """

    url: Url
    """URL of Keystone's API v3."""
    user: Text = ""
    """Name of the gateway's service user in Keystone."""
    password_file: ExistingFile | None = None
    """File with the service user's password."""
    project: Text = ""
    """Keystone project to which the service user logs in."""
    user_domain: Text = "Default"
    """Keystone domain of the service user."""
    project_domain: Text = "Default"
    """Keystone domain of the service user's project."""
    application_credential_id: Text = ""
    """ID of an application credential, in place of a user."""
    application_credential_secret_file: ExistingFile | None = None
    """File with the secret of the application credential."""
    ca_file: ExistingFile | None = None
    """CA certificates for verifying Keystone's TLS certificate; default: those of the system."""
    service_type: Text = "image"
    """Type of this service in the access rules of application credentials."""
    service_token_roles: tuple[Text, ...] = ("service",)
    """Roles that mark the sender of an X-Service-Token as a service; one is enough. The user's token may then have
    expired, and the sender's roles count for property protections.
    """
    token_cache_max_s: Annotated[
        float, Meta(gt=0, le=CACHE_MAX_S, description=f"a number above 0 and at most {CACHE_MAX_S}")
    ] = CACHE_MAX_S
    """How long Keystone's validation of a token is cached. While Keystone is reachable, a revoked token is refused
    after this time at the latest.
    """
    offline_token_max_h: AmountOrZero = 24
    """How long after its last validation a token is accepted while Keystone is unreachable. This doesn't postpone the
    token's expiry.
    """
    expired_token_max_h: AmountOrZero = 48
    """How long after its expiry a user's token is accepted with a service token, so that long snapshots can finish.
    Keystone has its own limit, `token.allow_expired_window`."""
    wait_max_s: Amount = 5
    """How long a request waits for Keystone."""
    retry_s: Amount = 5
    """Delay before Keystone is tried again after it did not respond. Meanwhile no request waits for it."""
    check_owners: bool = True
    """Whether the status warns of copies of other zones' images whose owning project is missing in this Keystone. The
    service user then needs the role `reader` for the whole system, or `admin`.
    """

    def __post_init__(self) -> None:
        by_user = bool(self.user or self.password_file or self.project)
        by_credential = bool(self.application_credential_id or self.application_credential_secret_file)
        is_complete = (
            bool(self.user and self.password_file and self.project)
            if by_user
            else bool(self.application_credential_id and self.application_credential_secret_file)
        )
        require(
            (
                by_user != by_credential and is_complete,
                "auth.keystone needs user, password_file and project, or else application_credential_id and "
                "application_credential_secret_file",
            ),
        )
