"""Finds credentials and endpoints in clouds.yaml or the OS_* variables, as the `openstack` command does."""

import getpass
import logging
import os
import sys
from typing import Any

import yaml
from keystoneauth1.exceptions import ClientException
from keystoneauth1.session import Session
from openstack.config.cloud_region import CloudRegion
from openstack.config.loader import OpenStackConfig
from openstack.exceptions import SDKException

from zonegw.errors import ConfigError
from zonegw.openstack_client.connections import race_addresses

# Glance may attach a volume before the first byte.
RESPONSE_TIMEOUT_S = 300


def endpoint_of(chosen: CloudRegion, kind: str) -> str | None:
    """Return the URL of the service type `kind`, from the cloud's settings or its catalogue. Raises ClientException."""
    wanted: dict[str, Any] = {"region_name": chosen.get_region_name(kind) or None}
    return chosen.get_endpoint(kind) or chosen.get_session().get_endpoint(
        service_type=kind, interface=chosen.get_interface(kind), **wanted
    )


def session_of(cloud: str | None, region: str | None, ca: str | None) -> tuple[Session, CloudRegion]:
    """Return a Keystone session that has not logged in yet, and the cloud's settings. Raises ConfigError."""
    logging.getLogger("openstack.config").addFilter(_no_skipped_file)
    try:
        clouds = OpenStackConfig(pw_func=_secret)
        if not cloud and clouds.default_cloud in (None, "", "defaults"):  # or it would ask for a password
            raise LookupError("no cloud is chosen")
        chosen = clouds.get_one(cloud, region_name=region, cacert=ca or None)
        session = chosen.get_session()
    except yaml.YAMLError as error:  # its text can quote a password
        mark = getattr(error, "problem_mark", None)
        place = f"{mark.name}, line {mark.line + 1}" if mark else "clouds.yaml"
        raise ConfigError(f"{place}: this is not valid YAML") from None
    except (SDKException, ClientException, TypeError, AttributeError, ValueError, LookupError) as error:
        raise ConfigError(
            f"no usable credentials ({error}): name a cloud of clouds.yaml with --os-cloud, or set the variables OS_*. "
            "The file is $OS_CLIENT_CONFIG_FILE, or in the working directory, ~/.config/openstack or /etc/openstack"
        ) from None
    if isinstance(session.verify, str) and not os.path.exists(session.verify):
        raise ConfigError(f"{session.verify} does not exist: name the file of the cloud's CA with --os-cacert")
    session.timeout = session.timeout or RESPONSE_TIMEOUT_S
    race_addresses(session.session)
    return session, chosen


def _no_skipped_file(record: logging.LogRecord) -> bool:
    """Raise the parse error that openstacksdk logs for an invalid clouds.yaml. This is a logging filter.

    The library would skip the file and use the next one, which may describe another cloud.
    """
    for argument in record.args or ():
        if isinstance(argument, yaml.YAMLError | ValueError):
            raise argument
    return True


def _secret(prompt: str | None = None) -> str:
    """Return a missing password from $OS_PASSWORD, or prompt for it. The clouds.yaml from Horizon contains none."""
    prompt = prompt or "Password: "
    if "password" in prompt.lower() and "OS_PASSWORD" in os.environ:
        return os.environ["OS_PASSWORD"]
    if not sys.stdin.isatty():
        raise ConfigError(
            "the cloud's configuration has no password: put it into secure.yaml or $OS_PASSWORD, or use a terminal"
        )
    return getpass.getpass(prompt)
