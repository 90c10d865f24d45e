"""Logs in to one zone as its operator, and bundles the adapters of its services."""

import re

from keystoneauth1.exceptions import ClientException, EndpointNotFound
from keystoneauth1.identity.base import BaseIdentityPlugin
from keystoneauth1.session import Session
from openstack.config.cloud_region import CloudRegion

from zonegw.errors import ConfigError
from zonegw.openstack_client.connections import trust_also
from zonegw.openstack_client.login import endpoint_of
from zonegw.openstack_client.service import Service
from zonegw.servers.adapters.barbican import BARBICAN, Barbican
from zonegw.servers.adapters.cinder import CINDER, Cinder
from zonegw.servers.adapters.client import Client
from zonegw.servers.adapters.gateway import GATEWAY, Gateway
from zonegw.servers.adapters.keystone import KEYSTONE, Keystone
from zonegw.servers.adapters.neutron import NEUTRON, Neutron
from zonegw.servers.adapters.nova import NOVA, Nova
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.errors import Refused
from zonegw.servers.model.backups import is_nova_id


class Cloud:
    """The services of one zone. `user` and `project` are the IDs of the operator's login.

    The constructor logs in, and checks the user, the gateway and the members' `role`. Raises ConfigError and Refused.
    `images_ca` is a further CA (PEM) for the image endpoint.
    """

    def __init__(self, session: Session, region: CloudRegion, role: str, images_ca: str | None = None) -> None:
        login = session.auth
        if not isinstance(login, BaseIdentityPlugin):
            raise ConfigError("this command needs a login at Keystone: name a cloud with a user and a password")
        try:
            access = login.get_access(session)
        except ClientException as error:
            raise Refused(f"can't log in: {error}", None) from None
        if not access.project_id or "applicationcredential" in str(region.config.get("auth_type")):
            raise ConfigError(
                "this login can't act in other projects: log in to a project as an administrator, with a password "
                "and not with an application credential"
            )
        self.user = str(access.user_id)
        self.project: str = access.project_id

        def client_for(service: Service) -> Client:
            return Client(service, session, _endpoint(region, service, self.project), self.project)

        self.nova = Nova(client_for(NOVA))
        self.neutron = Neutron(client_for(NEUTRON))
        self.cinder = Cinder(client_for(CINDER))
        self.barbican = Barbican(client_for(BARBICAN))
        images = client_for(GATEWAY)
        if images_ca and images.url:
            trust_also(session.session, images.url, images_ca)
        self.gateway = Gateway(images)
        self.zone = self.gateway.read_zone_name(access.username)
        keystone_url = re.sub(r"(/v3)?/*$", "/v3", login.auth_url or "", count=1)
        self.keystone = Keystone(Client(KEYSTONE, session, keystone_url, self.project), login, self.user, role)

    def now_s(self) -> float:
        """Return the time by the gateway's clock, which dates the images."""
        return self.gateway.now_s()

    def source_image(self, server: Server) -> str | None:
        """Return the ID of the image from which the server, or its boot volume, was created."""
        if server.image:
            return server.image.id
        root = server.id, server.root_device
        for attached in server.volumes:
            volume = self.cinder.find_volume(attached.id)
            if volume and any((attachment.server_id, attachment.device) == root for attachment in volume.attachments):
                return volume.image_id if is_nova_id(volume.image_id) else None
        return None


def _endpoint(region: CloudRegion, service: Service, project: str) -> str:
    """Return the URL to which the adapter appends its paths, or an empty string if the catalogue lacks the service."""
    try:
        url = (endpoint_of(region, service.type) or "").rstrip("/")
    except EndpointNotFound:
        return ""
    except ClientException as error:
        raise Refused(f"can't find the endpoint of {service.name}: {error}", None) from None
    url = url.replace("%(project_id)s", project)  # in an `endpoint_override` of clouds.yaml
    if url and service is CINDER and not re.search("/v3(/|$)", url):
        return f"{url}/v3/{project}"
    return re.sub("/v1$" if service is BARBICAN else r"/v2(\.0)?$", "", url)
