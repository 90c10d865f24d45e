"""`python -m ops.soak.decade DIRECTORY ROUNDS_PER_YEAR`: run the decade, and write its outcome to the directory.

The library of `chaos.cluster.disturbances` must be preloaded, with its files in DIRECTORY/clock.
"""

import sys
from pathlib import Path

from ops.soak.decade.clock import Clock


def main() -> None:
    directory = Path(sys.argv[1])
    clock = Clock(directory)
    # The product's modules keep references to the functions of `time`, so they are imported after these are replaced.
    from ops.soak.decade import years

    years.run(directory, clock, rounds_per_year=int(sys.argv[2]))


if __name__ == "__main__":
    main()
