"""Assembles a gateway: the parts of its process, the subsystems of its role, its status and its listeners."""
