"""Authorization by Glance's policy rules, which oslo.policy evaluates.

The rules of the module `visibility` come first: a client that may not see an image gets 404, whatever the policy
allows. Changes must also pass the check in the module `ownership`.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from oslo_config import cfg
from oslo_policy import policy as oslo

from zonegw.access import policy_files, policy_values
from zonegw.access.identity import Identity
from zonegw.access.policy_defaults import DEFAULTS as DEFAULTS
from zonegw.access.policy_rules import Rules
from zonegw.errors import Forbidden, NotFound
from zonegw.records import Access, Visibility

# Size of the decision caches. One decision takes oslo.policy as long as the whole rest of a request.
_DECISIONS_MAX = 20_000
# For these actions, Glance enforces another rule before the action's own.
_PREREQUISITE_RULES = {
    "delete_image_location": "get_image_location",
    **dict.fromkeys(("add_member", "modify_member", "delete_member"), "get_image"),
}


class Policy:
    """The gateway's policy, which decides whether a client may perform an action.

    The default rules are overridden by `file`, then by the files in `directories` (default: `policy.d` beside `file`),
    and then by `overrides`. The constructor raises ConfigError for fatal mistakes, such as a rule in `file` that
    can't be parsed, and warns of the others.
    """

    def __init__(
        self,
        overrides: Mapping[str, Any] | None = None,
        file: Path | None = None,
        directories: Sequence[Path] | None = None,
        *,
        enforce_new_defaults: bool = True,
    ) -> None:
        self.file = file
        self.version = 0  # rises with each `reload`
        self.directories = policy_files.directories_beside(file) if directories is None else directories
        written = policy_files.written_rules(file, self.directories, overrides or {})
        self.rules = Rules(written, enforce_new_defaults=enforce_new_defaults)
        options = cfg.ConfigOpts()
        options([], default_config_files=[], default_config_dirs=[])
        self._enforcer = oslo.Enforcer(options, use_conf=False)
        self._decide = lru_cache(maxsize=_DECISIONS_MAX)(self._evaluate)
        self._decide_by_access = lru_cache(maxsize=_DECISIONS_MAX)(self._evaluate_by_access)

    def reload(self, fresh: "Policy") -> None:
        """Replace this policy's rules with those of `fresh`, and clear the cached decisions."""
        self.file = fresh.file
        self.directories = fresh.directories
        self.rules = fresh.rules
        self.version += 1
        self._decide.cache_clear()
        self._decide_by_access.cache_clear()

    def named_roles(self) -> set[str]:
        """Return the roles that any rule of this policy checks for by name, in lower case."""
        return self.rules.named_roles()

    def resolve_admin(self, who: Identity) -> Identity:
        """Return `who` with its administrator status decided by this policy's rule `context_is_admin`."""
        if who.recognised is not None:
            who = replace(who, recognised=None)
        if not self.rules.has_own_admins:
            return who
        return replace(who, recognised=self.allows("context_is_admin", who))

    def allows(self, action: str, who: Identity, image: Access | None = None) -> bool:
        """Return whether `who` may perform `action`. `image` is the action's target, if it has one."""
        fields = self.rules.fields(action)
        if image is None or not fields <= policy_values.ACCESS_FIELDS:
            return self._decide(action, who, policy_values.target(fields, action, who, image))
        return self._decide_by_access(action, who, image["owner"], image["visibility"], who.project in image["members"])

    def allows_each(self, action: str, who: Identity) -> Callable[[Access], bool]:
        """Return a function that does what `allows` does, but faster for many images. Don't keep it across an await."""
        if not self.rules.fields(action) <= policy_values.ACCESS_FIELDS:
            return partial(self.allows, action, who)
        decisions: dict[tuple[str | None, Visibility, bool], bool] = {}

        def allows(image: Access) -> bool:
            access = image["owner"], image["visibility"], who.project in image["members"]
            if access not in decisions:
                decisions[access] = self._decide_by_access(action, who, *access)
            return decisions[access]

        return allows

    def _evaluate_by_access(
        self, action: str, who: Identity, owner: str | None, visibility: Visibility, is_member: bool
    ) -> bool:
        image: Any = {"owner": owner, "visibility": visibility, "members": [who.project] if is_member else []}
        return self._evaluate(action, who, policy_values.target(self.rules.fields(action), action, who, image))

    def _evaluate(self, action: str, who: Identity, target: policy_values.Target) -> bool:
        credentials = policy_values.credentials(who)
        check = self.rules.check(action, policy_values.CREDENTIALS.difference(credentials))
        return bool(self._enforcer.enforce(check, dict(target), credentials))

    def require(self, action: str, who: Identity, image: Access | None = None, message: str | None = None) -> None:
        """Raise Forbidden, with `message` if given, unless `who` may do `action`. As in Glance, raise NotFound instead
        if the rule `get_image` hides the image."""
        if action in _PREREQUISITE_RULES:
            self.require(_PREREQUISITE_RULES[action], who, image)
        if self.allows(action, who, image):
            return
        uuid = None if image is None else image.get("uuid")
        if uuid and not self.allows("get_image", who, image):
            raise NotFound(f"No image found with ID {uuid}")
        raise Forbidden(message or f"You are not authorized to complete {action} action.")
