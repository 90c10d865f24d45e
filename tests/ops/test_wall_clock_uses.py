"""Each reading of the wall clock or of a file's date in the product is listed here, with the reason why it is safe."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
READING = re.compile(
    r"\btime\.time(?:_ns)?\b|\b(?:datetime|date)\.(?:now|utcnow|today)\b|CLOCK_REALTIME|from time import"
    r"|\bst_[amc]time|\bget[amc]time\b|\b(?:gm|local)time\(\)"
)

# By reason: the files, each with its number of readings.
EXAMINED = {
    "measures, compares or reports the wall clock itself": {
        "raftreg/service/known_time.py": 5,
        "raftreg/service/age_clock.py": 2,
        "raftreg/service/logs.py": 1,
        "raftreg/listeners/metrics.py": 1,
        "raftreg/raft/node.py": 1,
        "raftreg/peer/host.py": 1,
    },
    "is a default that a peer replaces by the registry's time": {
        "raftreg/peer/compaction.py": 1,
        "raftreg/peer/proposer.py": 1,
    },
    "dates or schedules the registry's backups, which are kept by number and not by age": {
        "raftreg/backup/create.py": 1,
        "raftreg/backup/folder.py": 2,
        "raftreg/backup/newest.py": 2,
        "raftreg/backup/run.py": 1,
        "raftreg/backup/schedule.py": 2,
    },
    "is in an operator's command": {
        "raftreg/cli/backup.py": 3,
        "raftreg/cli/new_epoch.py": 1,
        "raftreg/cli/server.py": 1,
        "raftreg/config_check.py": 1,
        "raftreg/credentials/revocations.py": 1,
        "raftreg/offline/joining.py": 1,
        "zonegw/servers/adapters/client.py": 1,
    },
    "lets backups expire only if the gateway's time agrees": {
        "zonegw/cli/server/leftovers.py": 1,
        "zonegw/servers/backup/options.py": 1,
    },
    "only shows that a file has changed, or orders work": {
        "raftreg/api/forward.py": 1,
        "raftreg/service/settings.py": 1,
        "zonegw/blobs/cache/data_cache.py": 2,
        "zonegw/blobs/checksum_files.py": 1,
        "zonegw/blobs/remote/journal.py": 1,
        "zonegw/identity/static_tokens.py": 1,
        "zonegw/stores/filesystem.py": 1,
    },
}


def test_no_reading_of_the_wall_clock_is_unexamined() -> None:
    """Use `known_time` for a date, and a monotonic or the running clock for a duration: see docs/design/gateway.md."""
    files = [*ROOT.glob("raftreg/**/*.py"), *ROOT.glob("zonegw/**/*.py")]
    counts = {str(file.relative_to(ROOT)): len(READING.findall(file.read_text())) for file in files}
    examined = {file: count for group in EXAMINED.values() for file, count in group.items()}
    assert {file: count for file, count in counts.items() if count} == examined
