"""Reading an LMDB environment beside its owner."""

import subprocess
import sys

from raftreg.service import mapped_file

WRITE = """
import lmdb, sys
with lmdb.open(sys.argv[1], map_size=1 << 30, sync=False) as environment, environment.begin(write=True) as txn:
    txn.put(sys.argv[2].encode(), bytes(11 << 20))
"""


def test_the_file_may_grow_between_a_readers_open_and_its_transaction(tmp_path):
    subprocess.run([sys.executable, "-c", WRITE, tmp_path, "before"], check=True)
    with mapped_file.read_only(tmp_path, 0) as environment:
        subprocess.run([sys.executable, "-c", WRITE, tmp_path, "after"], check=True)
        with environment.begin() as txn:
            assert txn.get(b"after") is not None
