"""Runs in Glance's environment: prints as JSON what Glance reads in each directory, and what its policy decides.

Standard input has `directories`, and `questions`: pairs of credentials and a target.
"""

import importlib.metadata
import json
import os
import sys

from glance import policies
from glance.common import wsgi_app
from oslo_config import cfg
from oslo_policy import policy

OF_API = (
    "glance", "glance.api", "glance.store", "glance.multi_store", "keystonemiddleware.auth_token", "oslo.messaging",
    "oslo.policy", "oslo.middleware", "oslo.log", "oslo.db", "oslo.limit", "oslo.concurrency", "castellan.config",
)  # fmt: skip
OPTIONS = {
    (getattr(group, "name", group) or "DEFAULT", option.dest): option
    for entry in importlib.metadata.entry_points(group="oslo.config.opts")
    if entry.name in OF_API
    for group, options in entry.load()()
    for option in options
}


def read(directory, questions):
    """The directory is ~/.glance, where oslo.config looks as it does in /etc/glance."""
    os.environ["HOME"] = os.path.dirname(directory)
    conf, options = cfg.ConfigOpts(), dict(OPTIONS)
    files = wsgi_app._get_config_files({"OS_GLANCE_CONFIG_DIR": directory})
    conf([], project="glance", prog="glance-api", default_config_files=files)
    conf.register_opt(options["DEFAULT", "enabled_backends"])
    for store in (*(conf.enabled_backends or ()), *wsgi_app.RESERVED_STORES):
        options |= {(store, name): one for (group, name), one in OPTIONS.items() if group == "glance_store"}
    groups = {key: None if key[0] == "DEFAULT" else key[0] for key in options}
    for key, group in groups.items():
        conf.register_opt(options[key], group)
    found = [
        (section, name, (conf[group] if group else conf)[name])
        for (section, name), group in groups.items()
        if (place := conf.get_location(name, group)) and place.location == cfg.Locations.user
    ]
    # The container's /etc/glance is this directory.
    conf.set_override("policy_file", conf.oslo_policy.policy_file.removeprefix("/etc/glance/"), "oslo_policy")
    enforcer = policy.Enforcer(conf)
    enforcer.register_defaults(rules := list(policies.list_rules()))
    enforcer.load_rules()
    enforcer.use_conf = False
    decisions = {one.name: [enforcer.enforce(one.name, target, who) for who, target in questions] for one in rules}
    return {"options": found, "decisions": decisions}


asked = json.load(sys.stdin)
sites = {name: read(directory, asked["questions"]) for name, directory in asked["directories"].items()}
known = [(section, name, one.default, type(one.type).__name__) for (section, name), one in OPTIONS.items()]
json.dump({"sites": sites, "known": known}, sys.stdout, default=str)
