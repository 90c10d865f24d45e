"""A mechanism driver for Neutron's ML2 that binds every port, and connects none. It runs in Neutron's process."""

import importlib
from typing import Any

_api: Any = importlib.import_module("neutron_lib.plugins.ml2.api")


class Driver(_api.MechanismDriver):  # type: ignore[misc]
    connectivity = "l2"  # Nova then accepts ports without an address

    def initialize(self) -> None:
        pass

    def bind_port(self, context: Any) -> None:
        segment = context.segments_to_bind[0]["id"]
        context.set_binding(segment, "ovs", {"port_filter": True, "connectivity": self.connectivity}, status="ACTIVE")
