"""Fuzz one part of the product with generated inputs: `python -m chaos.fuzz frames --seed 7 --count 1000`."""

from __future__ import annotations

import argparse
import secrets

from chaos.fuzz.parts import PARTS, check


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m chaos.fuzz", description=__doc__)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("--count", type=int, default=10_000, help="number of inputs to generate; default %(default)s")
    parser.add_argument("--seed", type=int, help="seed of the generated inputs (default: random)")
    options = parser.parse_args()
    seed = secrets.randbits(32) if options.seed is None else options.seed
    findings = check(options.part, seed, options.count)
    for name, times in sorted(findings.statuses.items()):
        print(f"{times:8} {name}")
    for problem in findings.problems.values():
        print(problem)
    print(f"{options.part}: {'FAIL' if findings.problems else 'PASS'} ({options.count} inputs, seed {seed})")
    return 1 if findings.problems else 0


if __name__ == "__main__":
    raise SystemExit(main())
