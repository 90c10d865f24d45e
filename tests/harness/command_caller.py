"""Asks the fork server of `commands.py` to run a command: command_caller.py SOCKET MODULE [ARGUMENT...]

It imports only modules that are written in C, to start quickly.
"""

import _socket
import marshal
import posix
import sys

address, module, *arguments = sys.argv[1:]
server = _socket.socket(_socket.AF_UNIX)
server.connect(address)
streams = b"".join(number.to_bytes(4, sys.byteorder) for number in range(3))
server.sendmsg([b"."], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, streams)])
server.sendall(marshal.dumps((module, arguments, posix.environ, posix.getcwd(), posix.umask(0))))
status = server.recv(1)
server.recv(1)  # until the process has ended, and holds no lock
sys.exit(status[0] if status else "Traceback missing: the command's process ended abruptly")
