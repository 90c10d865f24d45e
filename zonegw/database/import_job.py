"""The row type of the table `imports`. It is not in `zonegw.records`, which can't import a client's identity."""

from dataclasses import dataclass, field

from zonegw.access.identity import Identity
from zonegw.records import ImportStatus, SignatureCheck, StoredLocation


@dataclass(slots=True)
class Job:
    """The state of one image import, which runs on behalf of the client that started it.

    `stores` are the target stores that still lack the data. `placed` are locations that were written but not yet added
    to the image, and `owned` counts the added ones. The formats and `virtual_size` come from the inspection of the
    data.
    """

    id: str
    uuid: str
    method: str
    stores: list[str]
    must_succeed: bool
    user: str
    project: str
    roles: list[str]
    created_us: int
    updated_us: int
    request_id: str | None = None
    uri: str | None = None
    status: ImportStatus = "pending"
    message: str = ""
    failed: list[str] = field(default_factory=list)
    placed: list[StoredLocation] = field(default_factory=list)
    owned: int = 0
    virtual_size: int | None = None
    disk_format: str | None = None
    container_format: str | None = None
    starts: int = 0
    # Digest that the client announced.
    sha512: str | None = None
    # The client's full identity, for policy checks. It is optional; see `who`.
    identity: Identity | None = None
    # The process that runs the job, and the number of its last step.
    holder: str = ""
    steps: int = 0
    # The queue position and the data keys of the last write that added locations to the image.
    position: int = 0
    registered: list[str] = field(default_factory=list)
    # A description of the job's current work, which the client sees.
    progress: str = ""
    # What is needed to verify a signed image; kept until the job ends. The certificate was read during the client's
    # request.
    signature_check: SignatureCheck | None = None

    @property
    def who(self) -> Identity:
        return self.identity or Identity(self.user, self.project, frozenset(self.roles))

    @property
    def done(self) -> bool:
        return self.status in ("success", "failure")
