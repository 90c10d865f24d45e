"""Runs in Glance's environment, and prints JSON.

Without an argument, it prints the names that a rule can use. With `decide`, standard input has `rules`, `actions`,
`clients` (the headers of Keystone's middleware) and `images`, and it prints Glance's decisions for each rule.
"""

import json
import sys
from datetime import datetime, timedelta
from itertools import product

from glance import db
from glance.api import policy
from glance.api.middleware.context import ContextMiddleware
from glance.api.v2 import policy as api
from glance.common import wsgi
from oslo_config import cfg
from oslo_policy import policy as oslo

cfg.CONF([], default_config_files=[], default_config_dirs=[])
MIDDLEWARE = ContextMiddleware(None)
ENFORCER = MIDDLEWARE.policy_enforcer
ENFORCER.load_rules()
ENFORCER.use_conf = False  # it would look for changed files before each decision


def context_of(headers):
    request = wsgi.Request.blank("/", headers={"X-Identity-Status": "Confirmed", **headers})
    MIDDLEWARE.process_request(request)
    return request.context


def image_of(context, fields):
    times = {name: datetime(1970, 1, 1) + timedelta(microseconds=fields[name]) for name in ("created_at", "updated_at")}
    properties = [{"name": name, "value": value, "deleted": False} for name, value in fields["properties"].items()]
    row = fields | times | {"id": fields["uuid"], "properties": properties, "locations": []}
    return db.ImageRepo(context, None)._format_image_from_db(row, fields["tags"])


def allows(action, headers, fields):
    context = context_of(headers)
    if action == "context_is_admin":
        return bool(context.is_admin)
    if action == "add_image":
        checker = api.ImageAPIPolicy(context, {name: fields[name] for name in ("owner", "visibility")}, ENFORCER)
    elif action == "tasks_api_access":
        checker = api.TasksAPIPolicy(context, enforcer=ENFORCER)
    elif action == "get_metadef_namespace":
        checker = api.MetadefAPIPolicy(context, image_of(context, fields), enforcer=ENFORCER)
    else:
        checker = api.ImageAPIPolicy(context, image_of(context, fields), ENFORCER)
    return bool(ENFORCER.check(context, action, checker._target))


def decisions(rule, actions, clients, images):
    ENFORCER.set_rules(oslo.Rules.from_dict(dict.fromkeys(actions, rule)), overwrite=False, use_conf=False)
    return {action: [allows(action, *pair) for pair in product(clients, images)] for action in actions}


if sys.argv[1:] == ["decide"]:
    asked = json.load(sys.stdin)
    result = [decisions(rule, asked["actions"], asked["clients"], asked["images"]) for rule in asked["rules"]]
else:
    context = context_of({})
    fields = [*policy.ImageTarget(None), "locations", *context.to_dict()]
    result = {"credentials": [*context.to_policy_values()], "fields": fields}
json.dump(result, sys.stdout)
