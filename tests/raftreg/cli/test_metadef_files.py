"""Mistakes in files of metadata definitions."""

import json

import pytest

from raftreg.cli.metadef import _read
from raftreg.service import mistakes


@pytest.mark.parametrize(
    ("written", "meant", "advice"),
    [
        ('"minimum": "n/a"', {}, "objects[1].properties.p.minimum must be a number"),
        ('"minimum": "1.000"', {}, "left out"),
        ('"minimum": "5"', {"minimum": 5}, "read as 5"),
        ('"readonly": "False"', {"readonly": False}, "read as false"),
        ('"minimun": 5', {"minimun": 5}, "did you mean minimum?"),
        ('"minimum": 5, "maximum": 1', {"minimum": 5, "maximum": 1}, "above maximum"),
        ('"title": "b"', {"title": "b"}, "replaces the one in line 1"),
    ],
)
def test_a_mistake_in_a_schema_is_named_with_its_line(tmp_path, written, meant, advice):
    schema, file = {"title": "a", "type": "integer"}, tmp_path / "n.json"
    text = json.dumps({"namespace": "n", "objects": [{"name": "o", "properties": {"p": schema}}]})
    file.write_text(text.replace('"integer"', f'"integer",\r\n{written}'), encoding="utf-8-sig")
    with mistakes.collected() as warnings:
        assert _read([file])["n"]["objects"][0]["properties"]["p"] == schema | meant
    (said,) = warnings
    assert said.startswith(f"{file}:2: ")
    assert advice in said
