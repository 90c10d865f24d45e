"""The action `restrict`: sets or lifts a zone's restriction. It runs on the control machine, as the operator."""

from __future__ import annotations

from typing import Any

from ansible.plugins.action import ActionBase

from ..plugin_utils import restrictions
from ..plugin_utils.errors import Refused


class ActionModule(ActionBase):  # type: ignore[misc]
    _requires_connection = False

    def run(self, tmp: None = None, task_vars: Any = None) -> dict[str, Any]:
        arguments = self._task.args
        restriction = arguments["restriction"]
        try:
            return restrictions.apply(restriction, arguments["config"], is_dry_run=self._task.check_mode)
        except (Refused, OSError) as error:
            message = f"raftreg_restrictions.{restriction['zone']}: {error} This run has started no gateway."
            return {"failed": True, "msg": message}
