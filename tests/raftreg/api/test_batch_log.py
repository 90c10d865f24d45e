"""The request log and the audit history name each write of a batch."""

import asyncio

from raftreg.service.log_output import TextLines
from tests.harness.request_lines import RequestLines


async def test_writes_that_share_a_request_can_be_found_in_the_log_and_in_their_history(client, caplog):
    lines = RequestLines(caplog)
    kept, gone = [await client.create_image() for _ in range(2)]
    _, first, second, *_ = await asyncio.gather(
        client.create_image(),
        client.create_image(),
        client.create_image(),
        client.update_image(kept["number"], {"name": "new"}),
        client.delete_image(gone["uuid"]),
        client.delete_image(4711),
        return_exceptions=True,
    )
    line = await lines.one(operations=5, outcome="changed")
    assert line["created_images"] == [first["uuid"], second["uuid"]]
    assert (line["updated_images"], line["deleted_images"]) == ([kept["uuid"]], [gone["uuid"]])
    assert line["refused_images"] == ["4711:image_not_found"]
    text = "\n".join(map(TextLines("a").format, caplog.records))
    assert f" created_images={first['uuid']},{second['uuid']} " in text
    for image in (first, second, kept, gone):
        assert (await client.image_history(image["uuid"]))["acts"][-1]["request_id"] == line["request_id"]
