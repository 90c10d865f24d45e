"""Faults during `zonegw server`: a command that halts at a request, and a balancer that refuses an upload."""

import contextlib
import os
import signal
import socket
import socketserver
import subprocess
import threading

from chaos.checkout import ROOT
from chaos.cluster.processes import python_command
from ops.cloud import machine


@contextlib.contextmanager
def halted(user, line, *texts):
    """Run `zonegw server LINE`, and pause it before a request that contains each of `texts`, in order.

    Yields an iterator: `next` resumes the command and waits for its next pause. After the block the command must
    succeed, and its output is appended to the list that `next` returned.
    """
    words = user.operator.server_command(f"{line} --project {user.project}")[3:]
    env = machine.variables() | user.variables() | {"STOP_AT": "\n".join(texts)}
    printed = []

    def stops():
        for _ in texts:
            assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1]), process.stdout.read()
            yield printed
            process.send_signal(signal.SIGCONT)

    command = python_command("tests.harness.nova.watched", 0, *words)
    with subprocess.Popen(command, env=env, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield stops()
            process.send_signal(signal.SIGCONT)
            printed.append(process.communicate()[0])
            assert process.returncode == 0, printed
        finally:
            process.kill()


class Balancer(socketserver.BaseRequestHandler):
    """A TCP proxy to a gateway. Once armed, it responds with 503 to the first PUT, which the gateway never sees."""

    def handle(self):
        with contextlib.suppress(OSError), socket.create_connection(self.server.gateway) as gateway:
            threading.Thread(target=self.respond, args=[gateway], daemon=True).start()
            while received := self.request.recv(1 << 20):
                if received.startswith(b"PUT ") and self.server.is_armed:
                    self.server.uploads.append(received.split()[1])
                    if len(self.server.uploads) == 1:
                        self.request.sendall(b"HTTP/1.1 503 Unavailable\r\nContent-Length: 0\r\n\r\n")
                        break
                gateway.sendall(received)
            gateway.shutdown(socket.SHUT_RDWR)

    def respond(self, gateway):
        """Forward the gateway's responses to the client."""
        with contextlib.suppress(OSError):
            while received := gateway.recv(1 << 20):
                self.request.sendall(received)
            self.request.shutdown(socket.SHUT_RDWR)
