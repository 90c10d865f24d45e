"""Logs in to Keystone as an administrator of Glance, and locates Glance."""

import re

from keystoneauth1.exceptions import ClientException
from keystoneauth1.identity.base import BaseIdentityPlugin

from zonegw.errors import ConfigError
from zonegw.openstack_client.connections import trust_also
from zonegw.openstack_client.login import endpoint_of, session_of
from zonegw.takeover.glance import Glance, GlanceError


def connect_to_glance(
    cloud: str | None, region: str | None, endpoint: str | None, admin_role: str, ca: str | None, images_ca: str | None
) -> Glance:
    """Log in with clouds.yaml or the OS_* variables, and return a Glance client. Raises ConfigError or GlanceError.

    `images_ca` is the gateway's CA (PEM). With it, an endpoint that leads to the gateway is reported as that mistake.
    """
    session, chosen = session_of(cloud, region, ca)
    roles = [admin_role]
    try:
        if isinstance(session.auth, BaseIdentityPlugin):
            access = session.auth.get_access(session)
            roles = access.role_names or []
            if not access.project_id or admin_role.lower() not in map(str.lower, roles):
                raise GlanceError(
                    f"Glance would hide images from user {access.username}: log in to a project with the role "
                    f"{admin_role}, or name the role of Glance's administrators with --admin-role"
                )
        url = endpoint or endpoint_of(chosen, "image")
    except ClientException as error:
        raise GlanceError(f"can't log in and find Glance: {error}") from None
    if not url or not re.match(r"https?://[^/@]+(/|$)", url):
        raise ConfigError("give Glance's address as in --endpoint https://glance.example:9292")
    url = re.sub(r"(/v[12](\.\d+)?)?/*$", "", url)
    if images_ca:
        trust_also(session.session, url, images_ca)
    return Glance(session, url, roles)
