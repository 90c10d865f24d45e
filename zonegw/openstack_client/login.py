"""Finds credentials and endpoints in clouds.yaml or the OS_* variables, as the `openstack` command does."""

import getpass
import os
import sys
from pathlib import Path
from typing import Any

import yaml
from keystoneauth1.exceptions import ClientException
from keystoneauth1.session import Session
from openstack.config.cloud_region import CloudRegion
from openstack.config.loader import OpenStackConfig
from openstack.exceptions import SDKException

from raftreg.service import handwritten_files
from zonegw.errors import ConfigError
from zonegw.openstack_client.connections import race_addresses

# Glance may attach a volume before the first byte.
RESPONSE_TIMEOUT_S = 300


class _Clouds(OpenStackConfig):
    """The clouds in clouds.yaml and secure.yaml, which are decoded like all files that users write."""

    def _load_yaml_json_file(self, filelist: list[str]) -> tuple[str, dict[str, Any]] | tuple[None, None]:
        """Return the path and content of the first readable file. Raises ConfigError if that file is invalid.

        openstacksdk would skip an invalid file and use the next one, which may describe another cloud.
        """
        for name in filelist:
            try:
                text = handwritten_files.read_text(Path(name))
            except OSError:
                continue
            return name, _parse(text, Path(name))
        return None, None


def _parse(text: str, file: Path) -> Any:
    """Parse a file of openstacksdk as JSON or YAML, by its suffix. Raises ConfigError."""
    if file.suffix == ".json":
        return handwritten_files.parse_json(text, file)
    try:
        return yaml.safe_load(text)
    except (yaml.YAMLError, ValueError) as error:  # its text can quote a password
        handwritten_files.require_plain_spaces(text, file)
        hint = handwritten_files.tab_hint(error)
        mark = getattr(error, "problem_mark", None)
        line = mark.line + 1 if mark else None
        raise handwritten_files.syntax_error(file, text, line, "this is not valid YAML", hint) from None


def endpoint_of(chosen: CloudRegion, kind: str) -> str | None:
    """Return the URL of the service type `kind`, from the cloud's settings or its catalogue. Raises ClientException."""
    wanted: dict[str, Any] = {"region_name": chosen.get_region_name(kind) or None}
    return chosen.get_endpoint(kind) or chosen.get_session().get_endpoint(
        service_type=kind, interface=chosen.get_interface(kind), **wanted
    )


def session_of(cloud: str | None, region: str | None, ca: str | None) -> tuple[Session, CloudRegion]:
    """Return a Keystone session that has not logged in yet, and the cloud's settings. Raises ConfigError."""
    try:
        clouds = _Clouds(pw_func=_secret)
        if not cloud and clouds.default_cloud in (None, "", "defaults"):  # or it would ask for a password
            raise LookupError("no cloud is chosen")
        chosen = clouds.get_one(cloud, region_name=region, cacert=ca or None)
        session = chosen.get_session()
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
