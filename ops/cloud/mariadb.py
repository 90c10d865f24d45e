"""A MariaDB for the services. It has no accounts, so it listens only on a socket in a private directory."""

from __future__ import annotations

from pathlib import Path

from chaos.cluster.processes import Process
from ops.cloud import machine

# Nothing in it outlives the cloud, so nothing is synced.
_OPTIONS = (
    "--user=root", "--skip-networking", "--skip-grant-tables", "--character-set-server=utf8", "--debug-no-sync",
    "--innodb-flush-log-at-trx-commit=0", "--innodb-flush-method=nosync", "--innodb-file-per-table=0",
    "--innodb-log-file-size=16M", "--innodb-stats-persistent=0", "--max-connections=1000",
)  # fmt: skip


class MariaDb:
    """A MariaDB server with its data in `directory`."""

    def __init__(self, directory: Path, socket: Path, log: Path) -> None:
        directory.mkdir()
        self._socket = socket
        # A server that starts deletes all temporary tables in its tmpdir, which would crash that of another cloud.
        paths = f"--datadir={directory}", f"--socket={socket}", f"--tmpdir={socket.parent}"
        command = ["mariadbd", "--no-defaults", *paths, *_OPTIONS]
        self.process = Process("mariadb", command, log=log, env=machine.variables())

    def start(self) -> None:
        self.process.start()
        self.process.wait_for(self._socket.exists, machine.WAIT_MAX_S)

    def url(self, database: str) -> str:
        return f"mysql+pymysql://root@localhost/{database}?unix_socket={self._socket}"

    def execute(self, *statements: str) -> str:
        """Run SQL statements, and return the selected rows as the client prints them."""
        options = "--no-defaults", f"--socket={self._socket}", "--raw", "--skip-column-names"
        return machine.run("mariadb", *options, "--execute", ";".join(statements))
