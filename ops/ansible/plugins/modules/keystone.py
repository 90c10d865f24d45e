"""The module `keystone`: the account and the endpoints of a zone's gateways."""

from __future__ import annotations

import http.client
import json
import ssl
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: keystone
short_description: Make the account and the endpoints of a zone's gateways
description:
  - Users and projects are in the default domain.
  - An endpoint with another URL is changed only if this module has made it, so that a Glance keeps its clients.
options:
  login:
    description: Keystone's C(url), its C(ca_file) and C(region), and the C(user) and C(project) of an administrator.
    type: dict
    required: true
  admin_password:
    description: The password of that administrator.
    type: str
    required: true
  user:
    description: The account. It gets the role C(service) in the project C(service), and C(reader) for the system.
    type: str
  password_file:
    description: The file with the password of the account.
    type: str
  endpoints:
    description: The URLs of the Images API by interface.
    type: dict
    default: {}
"""

REQUEST_TIMEOUT_S = 60.0
# Keystone keeps attributes that it does not know.
MARK = {"description": "Written by raftreg.cloud.deploy"}


class Refused(Exception):
    """A request to Keystone has failed, or a change is unsafe. `status` is the HTTP status, or 0 without one."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class WouldChange(Exception):
    """Ends a run in check mode at its first change, because the later steps depend on that change."""


class Keystone:
    """An administrator's session. Methods raise Refused and WouldChange."""

    def __init__(self, login: dict[str, str], password: str, *, may_change: bool) -> None:
        self._url = login["url"]
        self._region = login["region"]
        self._may_change = may_change
        self._context = ssl.create_default_context(cafile=login.get("ca_file"))
        self._headers = {"Content-Type": "application/json"}
        self.changed = False
        if (token := self._log_in(login["user"], password, login["project"])) is None:
            raise Refused(f"{self._url} refuses the login: check raftreg_admin_user, _password and _project")
        self._headers["X-Auth-Token"] = token

    def ensure_account(self, name: str, password: str) -> None:
        """Create the gateways' user with its project and roles, unless they exist, and correct its password."""
        project = self._find_or_create("project", {"name": "service", "domain_id": "default"})
        user = self._find_or_create("user", {"name": name, "domain_id": "default"}, password=password)
        for scope, role in ((f"projects/{project}", "service"), ("system", "reader")):
            grant = f"{scope}/users/{user}/roles/{self._find_or_create('role', {'name': role})}"
            if not self._exists(grant):
                self._change("PUT", grant)
        if self._log_in(name, password, "service") is None:
            self._change("PATCH", f"users/{user}", {"user": {"password": password}})

    def ensure_endpoints(self, urls: dict[str, str]) -> None:
        """Create or update the region's image endpoints.

        Refuses to change an endpoint that this module did not create.
        """
        if not self._exists(f"regions/{quote(self._region, safe='')}"):
            self._change("POST", "regions", {"region": {"id": self._region}})
        service = self._find_or_create("service", {"type": "image"}, name="glance")
        place = {"service_id": service, "region_id": self._region}
        found = [row for row in self._list("endpoint", place) if row["interface"] in urls]
        for row in found:
            if row["url"].rstrip("/") != urls[row["interface"]] and not MARK.items() <= row.items():
                raise Refused(
                    f"the region {self._region} has the {row['interface']} image endpoint {row['url']} already. To "
                    f"take over its images, see takeover.md. To replace it, run `openstack endpoint delete {row['id']}`"
                )
        for interface, url in urls.items():
            if (row := next((row for row in found if row["interface"] == interface), None)) is None:
                self._change("POST", "endpoints", {"endpoint": place | MARK | {"interface": interface, "url": url}})
            elif row["url"].rstrip("/") != url:
                self._change("PATCH", f"endpoints/{row['id']}", {"endpoint": {"url": url}})

    def _log_in(self, name: str, password: str, project: str) -> str | None:
        """Return a token, or None if the login is refused."""
        domain = {"id": "default"}
        identity = {
            "methods": ["password"],
            "password": {"user": {"name": name, "domain": domain, "password": password}},
        }
        auth = {"identity": identity, "scope": {"project": {"name": project, "domain": domain}}}
        try:
            return str(self._send("POST", "auth/tokens?nocatalog", {"auth": auth})[0]["X-Subject-Token"])
        except Refused as error:
            if error.status != 401:
                raise
        return None

    def _find_or_create(self, kind: str, key: dict[str, str], **more: str) -> str:
        """Return the ID of the object that matches `key`. If there is none, create it with the attributes `more`."""
        found = self._list(kind, key) or [self._change("POST", f"{kind}s", {kind: key | more})[kind]]
        return str(found[0]["id"])

    def _list(self, kind: str, key: dict[str, str]) -> Any:
        return self._send("GET", f"{kind}s?{urlencode(key)}")[1][f"{kind}s"]

    def _exists(self, path: str) -> bool:
        try:
            self._send("GET", path)
        except Refused as error:
            if error.status != 404:
                raise
            return False
        return True

    def _change(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request that changes Keystone, and return the response's body. Raises WouldChange in check mode."""
        if not self._may_change:
            raise WouldChange
        self.changed = True
        return self._send(method, path, body)[1]

    def _send(self, method: str, path: str, body: Any = None) -> tuple[Any, Any]:
        """Send a request, and return the headers and the parsed body of its response."""
        url = f"{self._url}/{path}"
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(url, data, self._headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=REQUEST_TIMEOUT_S, context=self._context) as response:
                return response.headers, json.loads(response.read() or "null")
        except urllib.error.HTTPError as error:
            # Keystone quotes a request that it finds malformed.
            detail = "" if b'"password"' in (data or b"") else f": {error.read(1000).decode(errors='replace')}"
            raise Refused(f"{method} {url} returns {error.code} {error.reason}{detail}", error.code) from None
        except (OSError, ValueError, http.client.HTTPException) as error:
            reason = getattr(error, "reason", error)
            raise Refused(f"{url} does not answer as Keystone ({reason}): check raftreg_keystone_url and _ca") from None


def main() -> None:
    module = AnsibleModule(
        {
            "login": {"type": "dict", "required": True}, "endpoints": {"type": "dict", "default": {}},
            "admin_password": {"type": "str", "required": True, "no_log": True},
            "user": {"type": "str"}, "password_file": {"type": "str", "no_log": False},
        },
        required_together=[("user", "password_file")], supports_check_mode=True,
    )  # fmt: skip
    parameters = module.params
    try:
        keystone = Keystone(parameters["login"], parameters["admin_password"], may_change=not module.check_mode)
        if parameters["user"]:
            keystone.ensure_account(
                parameters["user"], Path(parameters["password_file"]).read_text(encoding="utf-8").strip()
            )
        if parameters["endpoints"]:
            keystone.ensure_endpoints(parameters["endpoints"])
    except WouldChange:
        module.exit_json(changed=True)
    except (Refused, OSError) as error:
        module.fail_json(msg=str(error))
    module.exit_json(changed=keystone.changed)


if __name__ == "__main__":
    main()
