"""The log of the server commands, with a service that never responds. tests/nova has the real services."""

import socket
import threading

import pytest
from keystoneauth1.session import Session

from zonegw.openstack_client.service import Token
from zonegw.servers.adapters.cinder import CINDER
from zonegw.servers.adapters.client import Client
from zonegw.servers.jobs import Job, Outcome, run_jobs
from zonegw.servers.log import logging_to_stderr


def test_an_interrupted_command_logs_the_change_that_has_no_response_yet(capsys):
    outcome = Outcome("id", "web", "demo")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = Client(CINDER, Session(), f"http://127.0.0.1:{listener.getsockname()[1]}", "admin")
        job = Job(outcome, lambda: client.request("POST", "volumes", {}, token=Token("demo", "hunter2")))
        thread = threading.Thread(target=list, args=[run_jobs([job], 1, 1)])
        thread.start()
        with listener.accept()[0], pytest.raises(KeyboardInterrupt), logging_to_stderr("backup", debug=True):
            raise KeyboardInterrupt
    thread.join()
    log = capsys.readouterr().err
    assert "Cinder: POST /volumes: no response yet, so its effect is unknown server=id name=web" in log
    assert outcome.reason.startswith("no response from Cinder to POST /volumes")
    assert "hunter2" not in log + outcome.reason


def test_an_unexpected_error_has_its_traceback_without_debug(capsys):
    with logging_to_stderr("backup", debug=False):
        list(run_jobs([Job(Outcome("id", "two\nlines", "demo"), lambda: 1 / 0)], 1, 1))
    log = capsys.readouterr().err
    assert "Traceback" in log
    assert "\nlines" not in log
