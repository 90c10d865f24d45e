"""The program of `make cloud` as a process."""

import contextlib
import subprocess

from chaos.checkout import ROOT
from chaos.cluster import process_trees, processes
from tests.harness.nova.marks import TIMEOUT_S


class Command:
    def __init__(self, process):
        self.process, self.output, self._seen = process, "", set()

    def read_until(self, text=None):
        """Read lines until one has the text, or to the end. Each time, note the processes that it has started."""
        for line in self.process.stdout:
            print(line, end="", flush=True)
            self.output += line
            self._seen |= set(filter(None, map(processes.identify, process_trees.family([self.process.pid]))))
            if text and text in line:
                return
        assert text is None, self.output

    def type(self, line):
        print(line, file=self.process.stdin, flush=True)

    def end(self):
        """The exit status."""
        self.read_until()
        return self.process.wait(TIMEOUT_S)

    def survivors(self):
        assert len(self._seen) > 20
        return [one for one in self._seen if processes.is_running(one)]


@contextlib.contextmanager
def make_cloud(directory, *arguments):
    command = processes.python_command("ops.cloud", "--directory", directory, *arguments)
    streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, cwd=ROOT, text=True, **streams) as process:
        try:
            yield Command(process)
        finally:
            process.terminate()
