"""What the takeover and the server commands each get from their shared client, against a scripted service."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from keystoneauth1.session import Session
from keystoneauth1.token_endpoint import Token as FixedLogin

from zonegw.errors import ConfigError
from zonegw.openstack_client.service import Service, Token
from zonegw.servers.adapters.client import Client
from zonegw.servers.errors import Refused
from zonegw.takeover.glance import Glance, GlanceRefused


class Scripted(BaseHTTPRequestHandler):
    """Records each request, and sends the next of its server's `responses`."""

    def respond(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.path, self.headers["X-Auth-Token"]))
        status, body = self.server.responses.pop(0)
        data = (body if isinstance(body, str) else json.dumps(body)).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_POST = do_DELETE = respond

    def log_message(self, *_):
        pass


@pytest.fixture
def service():
    with HTTPServer(("127.0.0.1", 0), Scripted) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        session = Session(FixedLogin(url, "hunter2"))
        server.requests = []
        server.glance = Glance(session, url)
        server.nova = Client(Service("Nova", "compute"), session, f"{url}/admin", "admin")
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        yield server
        server.glance.close()
        session.session.close()
        server.shutdown()
        thread.join()


@pytest.mark.parametrize(
    ("user", "method", "status", "is_repeated"),
    [
        ("glance", "GET", 503, True),
        ("glance", "GET", 500, False),
        ("glance", "DELETE", 503, False),
        ("nova", "GET", 500, True),
        ("nova", "DELETE", 503, True),
        ("nova", "POST", 503, False),
    ],
)
def test_each_command_has_its_own_policy_of_retries(service, user, method, status, is_repeated):
    service.responses = [(status, "busy"), (200, {})]
    send = service.glance.send if user == "glance" else service.nova.request
    if is_repeated:
        send(method, "things")
    else:
        with pytest.raises((GlanceRefused, Refused), match=f"{status}.*busy"):
            send(method, "things")
    assert len(service.requests) == 1 + is_repeated


def test_a_list_is_continued_by_its_marker_and_not_by_its_link(service):
    link = {"rel": "next", "href": "/elsewhere"}
    service.responses = [(200, {"servers": [{"id": "a"}], "servers_links": [link]}), (200, {"servers": [{"id": "b"}]})]
    assert service.nova.list_all(list[dict], "servers", "servers") == [{"id": "a"}, {"id": "b"}]
    first = {"namespaces": [{"namespace": "x"}], "next": "/elsewhere"}
    service.responses = [(200, first), (200, {"namespaces": [{"namespace": "y"}]})]
    assert service.glance.namespaces() == ["x", "y"]
    assert [path for path, _ in service.requests[1::2]] == [
        "/admin/servers?limit=200&marker=a",
        "/v2/metadefs/namespaces?limit=200&marker=x",
    ]


def test_a_truncated_list_is_an_error(service):
    service.responses = [(200, {"projects": [{"id": "a"}], "links": {"next": None}, "truncated": True})]
    with pytest.raises(ConfigError, match="Nova lists only some of its projects"):
        service.nova.list_all(list[dict], "projects", "projects")


def test_the_token_of_a_project_replaces_the_login_and_the_project_in_the_url(service):
    service.responses = [(200, {})]
    service.nova.get("servers", token=Token("demo", "other"))
    assert service.requests == [("/demo/servers", "other")]


def test_error_text_is_one_line_without_secrets(service):
    page = "<title>400</title><h1>400</h1>\nInvalid &#x27;owner&#x27; at <b>swift://u:p@host</b>."
    service.responses = [(400, page), (400, {"badRequest": {"message": "Token\nhunter2 is <b>bad</b>"}})]
    with pytest.raises(GlanceRefused) as refused:
        service.glance.get("images")
    assert str(refused.value) == "Glance responds to GET /v2/images with 400: Invalid 'owner' at URL ."
    with pytest.raises(Refused) as refused:
        service.nova.get("servers")
    assert str(refused.value) == "Nova returned 400 for GET /servers: Token [hidden] is bad"
