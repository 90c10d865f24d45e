"""The seed of all random tests. It is fixed, so that a failure belongs to a change; SEED=number tries another."""

import os

SEED = int(os.environ.get("SEED") or 1)
