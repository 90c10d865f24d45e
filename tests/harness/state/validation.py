"""Checks a gateway's command as the registry would."""

from typing import Any

from raftreg.state import commands


def valid_for_the_registry(command: dict[str, Any]) -> None:
    """Raise if the registry would refuse this command of a gateway as invalid."""
    image = {name: value for name, value in command.get("image", {}).items() if value is not None}
    commands.validate(command | ({"image": image} if image else {}))
