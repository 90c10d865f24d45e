"""Annotations that describe fields in the registry's OpenAPI document. They validate nothing.

`ops.docs.schemas` generates that document's object schemas from the annotated types. It publishes the first paragraph
of each docstring, so these paragraphs use the API's terms, such as "null".
"""

from typing import Annotated


class Schema:
    """Metadata for `Annotated` that states what the OpenAPI document says about a value, beyond its Python type.

    `name` is a schema in `raftreg/api/openapi.json` that replaces the type. `keywords` are those of JSON Schema, such
    as `maxItems`. The values of `items` and `additionalProperties` may be a type, or the name of a schema.

    Unlike `msgspec.Meta`, this metadata doesn't change what msgspec accepts.
    """

    __slots__ = ("keywords", "name")

    def __init__(self, name: str | None = None, /, **keywords: object) -> None:
        self.name = name
        self.keywords = keywords


# Values that many records have.
Count = Annotated[int, Schema(minimum=0)]
ExactCount = Annotated[int, Schema(minimum=0, maximum=2**53 - 1)]
"""A count that every JSON parser reads exactly."""
NonNegative = Annotated[float, Schema(minimum=0)]
Positive = Annotated[int, Schema(minimum=1)]
ShortText = Annotated[str, Schema(maxLength=255)]
ShortName = Annotated[str, Schema(minLength=1, maxLength=255)]

Identifier = Annotated[str, Schema("Identifier")]
Revision = Annotated[int, Schema("Revision")]
TimeUs = Annotated[int, Schema("TimeUs")]
Uuid = Annotated[str, Schema("Uuid")]

# The schemas of these values also describe their meaning, so a field that has one needs no docstring.
Changed = Annotated[bool, Schema("Changed")]
FeedPosition = Annotated[str, Schema("FeedPosition")]
FencingToken = Annotated[int, Schema("FencingToken")]
FirstNumber = Annotated[int, Schema("FirstNumber")]
GatewayName = Annotated[str, Schema("GatewayName")]
ImageName = Annotated[str | None, Schema("ImageName")]
ImageNumber = Annotated[int, Schema("ImageNumber")]
ImageUuid = Annotated[str, Schema("ImageUuid")]
LastNumber = Annotated[int, Schema("LastNumber")]
More = Annotated[bool, Schema("More")]
SessionId = Annotated[str, Schema("SessionId")]
Version = Annotated[int, Schema("Version")]
ZoneName = Annotated[str, Schema("ZoneName")]
