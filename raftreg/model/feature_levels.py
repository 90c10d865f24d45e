"""The feature levels at which this release runs. The level of each command is in `raftreg.state.commands`."""

FEATURE_LEVEL = 9
"""The highest feature level that this release supports. The registry's level can't be raised above what a live gateway
supports.
"""

FEATURE_LEVEL_MIN = 8
"""The lowest feature level at which this release runs: the highest of its predecessor. `raftreg.migrations` converts
lower ones.
"""

DEFAULT_RETENTION_LEVEL = 9
"""The feature level from which an image's replicas tell a retention period of 0 from the default period."""

WITHDRAWALS_LEVEL = 9
"""The feature level from which zones can send the withdrawals of access that a restored registry has lost."""

RETIRED_ORIGINS_LEVEL = 9
"""The feature level from which a rule doesn't count copies as missing that a zone's retirement has made impossible."""

NARROWED_ACCESS_LEVEL = 9
"""The feature level from which a revocation can take single kinds of access from a client."""
