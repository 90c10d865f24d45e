"""The history has the true outcome of a backup job's request, whichever of its attempts has taken effect."""

import contextlib

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from chaos.checker import history
from chaos.cluster.cluster import Zone
from chaos.workloads import images_api
from chaos.workloads.backup_job import BackupRequests
from chaos.workloads.images_api import ImagesApi, ImagesApiError


@pytest.mark.parametrize(
    ("responses", "outcome"),
    [
        ("DELETE 504, GET 404", history.OK),
        ("DELETE 504, GET 200, DELETE 404, GET 404", history.OK),
        ("DELETE 504, GET 200, DELETE 403, GET 200, DELETE 403", history.INFO),
        ("DELETE 429, DELETE 404", history.FAIL),
    ],
)
async def test_a_refusal_after_an_attempt_of_unknown_outcome_is_no_definite_failure(
    responses, outcome, tmp_path, monkeypatch
):
    script = [step.split() for step in responses.split(", ")]

    async def respond(request):
        method, status = script.pop(0)
        assert request.method == method
        return web.json_response({}, status=int(status))

    monkeypatch.setattr(images_api, "RETRY_PAUSE_S", 0)
    application = web.Application()
    application.router.add_route("*", "/v2/images/one", respond)
    with contextlib.closing(history.History(tmp_path / "history")) as recorded:
        async with TestServer(application) as server, ImagesApi(Zone(f"http://127.0.0.1:{server.port}", "t")) as api:
            with contextlib.suppress(ImagesApiError):
                await BackupRequests(api, "fra-1", recorded).delete("client", "one")
    assert ([operation.outcome for operation in history.read(recorded.path)], script) == ([outcome], [])
