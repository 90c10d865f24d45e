"""Zone gateway: serves the Images API of one zone, also while the registry is away.

docs/architecture.md describes its packages, and how requests pass through them.
"""

from raftreg.moved import keep_importable
from zonegw.aliases import MOVED

keep_importable(__name__, MOVED)
