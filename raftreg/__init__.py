"""The image registry. docs/architecture.md describes its packages."""

from raftreg.aliases import MOVED
from raftreg.moved import keep_importable

keep_importable(__name__, MOVED)
