"""The action `restrict`: adds new zones, and sets or lifts restrictions. It runs on the control machine."""

from __future__ import annotations

from typing import Any

from ansible.plugins.action import ActionBase

from ..plugin_utils import restrictions
from ..plugin_utils.errors import Refused


class ActionModule(ActionBase):  # type: ignore[misc]
    _requires_connection = False

    def run(self, tmp: None = None, task_vars: Any = None) -> dict[str, Any]:
        arguments = self._task.args
        try:
            return restrictions.apply(
                arguments["zones"], arguments["restrictions"], arguments["config"], is_dry_run=self._task.check_mode
            )
        except (Refused, OSError) as error:
            return {"failed": True, "msg": f"{error} This run has started no gateway."}
