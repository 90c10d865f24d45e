"""[notifications] of zonegw.toml: the RabbitMQ that gets the events which Glance would send."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from raftreg.service.mistakes import warn
from raftreg.service.settings import ExistingFile, Text, require

Name = Annotated[
    str, Meta(pattern=r"\A[A-Za-z0-9_.:@#/-]{1,120}\Z", description="1 to 120 letters, digits or one of _.:@#/-")
]
_EVENTS = re.compile(
    r"(image|task|metadef_(namespace|object|property|resource_type|tag))"
    r"(\.((member\.)?(create|update|delete)|prepare|upload|activate|send|run|processing|success|failure|delete_\w+))?"
)
QueueLimit = Annotated[int, Meta(ge=0, le=1 << 62, description="a whole number, or 0 for no limit")]
OSLO_OPTIONS = {
    "amqp_durable_queues": "durable",
    "amqp_auto_delete": "auto_delete",
    "rabbit_quorum_queue": "quorum",
    "ssl": "tls",
    **{f"rabbit_quorum_{n}": f"quorum_{n}" for n in ("delivery_limit", "max_memory_length", "max_memory_bytes")},
    **{f"ssl_{name}_file": f"{name}_file" for name in ("ca", "cert", "key")},
}
"""A map from oslo.messaging's option names, as in [oslo_messaging_rabbit] or a transport URL's query, to the keys of
[notifications].
"""


@dataclass(frozen=True, slots=True)
class NotificationRules:
    """Settings for sending notifications to RabbitMQ in the format of oslo.messaging. An existing exchange or queue is
    used unchanged.
    """

    transport_url_file: ExistingFile
    """File with Glance's `transport_url`: rabbit://USER:PASSWORD@HOST:PORT,USER:PASSWORD@HOST:PORT/VHOST. Options in
    its query, like `?ssl=1&ssl_ca_file=FILE`, set the other keys of this table, where those still have their
    default."""
    exchange: Name = "glance"
    """Exchange to which notifications are published: Glance's `control_exchange`."""
    topics: tuple[Name, ...] = ("notifications",)
    """Topics to which notifications are published. Each topic gets all events, in the queue TOPIC.info or, for errors,
    TOPIC.error.
    """
    publisher_id: Text = "image.localhost"
    """Name of the sender in each notification."""
    disabled: tuple[Text, ...] = ()
    """Event types, or whole groups of them, that are not sent, for example ["image.send", "task"]."""
    durable: bool = False
    """Create the exchange and queues durable, as `amqp_durable_queues` does."""
    quorum: bool = False
    """Create quorum queues, as `rabbit_quorum_queue` does."""
    quorum_delivery_limit: QueueLimit = 0
    """Delivery limit of new quorum queues. It must equal the consumers' `rabbit_quorum_delivery_limit`: they can't use
    a queue that was created with another value.
    """
    quorum_max_memory_length: QueueLimit = 0
    """Maximum number of messages that a new quorum queue keeps in memory. It must equal the consumers'
    `rabbit_quorum_max_memory_length`.
    """
    quorum_max_memory_bytes: QueueLimit = 0
    """Maximum number of bytes that a new quorum queue keeps in memory. It must equal the consumers'
    `rabbit_quorum_max_memory_bytes`.
    """
    auto_delete: bool = False
    """Create the exchange and queues with the auto-delete flag, as `amqp_auto_delete` does."""
    tls: bool = False
    """Connect with TLS, which `ca_file` and `cert_file` imply. The broker's certificate must name the host in the
    URL."""
    ca_file: ExistingFile | None = None
    """Certificate authority of the broker; default: those of the system."""
    cert_file: ExistingFile | None = None
    """Client certificate of this gateway, for a broker that requires one."""
    key_file: ExistingFile | None = None
    """Private key of `cert_file`."""

    def __post_init__(self) -> None:
        require(
            (bool(self.topics), 'notifications.topics must name a topic, for example ["notifications"]'),
            (self.key_file is None or self.cert_file is not None, "notifications.key_file needs cert_file"),
            (not (self.quorum and self.auto_delete), "notifications.auto_delete is not possible with quorum queues"),
        )
        for name in self.disabled:
            if not _EVENTS.fullmatch(name):
                warn(f'notifications.disabled: {name!r} matches no event; write one like "image.send", or "task"')

    def sends(self, event_type: str) -> bool:
        return event_type not in self.disabled and event_type.partition(".")[0] not in self.disabled
