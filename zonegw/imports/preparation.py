"""Prepares staged data for the data stores: unpacks, inspects and converts them, and inspects the result.

The staged data stay unchanged, so an interrupted import can repeat the preparation at any gateway.
"""

import asyncio
import hashlib
import json
import re
import shutil
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass

from zonegw.blobs.data import Data
from zonegw.blobs.ingest import Allowance, Formats
from zonegw.config.inspection import InspectionRules
from zonegw.data.inspection import PACKED, SECTOR_BYTES, Inspection, check_unpacked
from zonegw.errors import BadRequest, BodyTooLarge, DataUnavailable, Unavailable
from zonegw.imports.meter import Meter
from zonegw.imports.worker import UNPACKERS
from zonegw.imports.workspace import ImportEnvironment, ProcessResult, Workspace

# The disk formats that are converted, with QEMU's names. An ISO is no disk, and ploop has no inspector.
DRIVERS = {"raw": "raw", "qcow2": "qcow2", "vmdk": "vmdk", "vdi": "vdi", "vhd": "vpc", "vhdx": "vhdx"}
# The acceptable exit codes of `qemu-img check`: no errors, only leaked clusters, a format without checks.
_CHECK_OK_STATUSES = (0, 3, 63)
# The input and output of qemu-img are always inspected, regardless of the exceptions in [inspection].
_STRICT = InspectionRules()


@dataclass(frozen=True, slots=True)
class Prepared:
    """The result of preparing an import's data. `changed` holds the unpacked or converted data; None if unchanged."""

    changed: Data | None
    formats: Formats
    virtual_size: int | None


class Preparation:
    """Unpacks, converts and inspects the staged data of one import.

    `quota` is how much its project may still store. The resulting temporary files exist until `close`.
    """

    def __init__(
        self, environment: ImportEnvironment, quota: Allowance | None, meter: Meter, sha512: str, staged: Data
    ) -> None:
        self._environment = environment
        self._rules = environment.rules
        self._meter = meter
        self._workspace = Workspace(environment, _largest(environment, quota), meter)
        self._staged = self._data = staged
        self._sha512 = sha512
        self._path: str | None = None

    def close(self) -> None:
        self._workspace.free()

    async def run(self, formats: Formats, *, may_change: bool) -> Prepared:
        """Inspect the staged data and, if `may_change`, unpack and convert them as the settings require.

        Raises BadRequest for invalid or unsafe data, DataUnavailable if data to unpack or convert were corrupted on the
        gateway's disk, Unavailable if `qemu-img` is needed but missing, and the errors of `Workspace.run`.
        """
        disk = str(formats[0])
        wanted = self._rules.convert_to
        rules = self._environment.inspection
        # Kernels, ramdisks and containers are used packed.
        if may_change and formats[1] in ("bare", "ovf") and disk not in ("aki", "ari"):
            if self._rules.unpack:
                await self._unpack(disk)
            if wanted and disk == "raw":
                await self._check_raw()
            if wanted and disk != wanted and disk in DRIVERS:
                await self._inspect(_STRICT, (disk, "bare"))
                await self._convert(disk, wanted)
                formats = (wanted, "bare")
                rules = _STRICT
        virtual_size = (await self._inspect(rules, formats)).virtual_size(self._data.size)
        return Prepared(None if self._data is self._staged else self._data, formats, virtual_size)

    async def _inspect(self, rules: InspectionRules, formats: Formats) -> Inspection:
        self._meter.begin("inspecting")
        inspection = Inspection(rules, {"disk_format": formats[0], "container_format": formats[1]})
        async with aclosing(self._data.whole(self._environment.limits.data_chunk_bytes)) as pieces:
            async for _ in inspection.inspect_stream(self._meter.counted(pieces)):
                if inspection.decided:
                    break
        return inspection

    async def _check_raw(self) -> None:
        """Raise BadRequest if data that are declared `raw` have another disk format, unless `allow_mismatch` is set.

        Clients declare `raw` by default. A qcow2 file with that label would skip its conversion, and never boot.
        """
        rules = self._environment.inspection
        if rules.allow_mismatch:
            return
        inspection = await self._inspect(rules, ("raw", "bare"))
        if found := inspection.found & {*DRIVERS}:
            raise BadRequest(f"The data are {min(found)}, but disk_format is raw: set it to that, and import again")

    async def _first_sector(self) -> bytes:
        size = min(SECTOR_BYTES, self._data.size)
        return b"".join([piece async for piece in self._data.read(0, size, SECTOR_BYTES)])

    async def _file(self) -> str:
        """Return the path of a local file with the current data, as input for unpacking or conversion.

        Staged data are verified first, because the result gets new hashes, which would hide corruption.
        """
        if self._path is None:
            self._meter.begin("verifying the staged data", self._staged.size)
            async with aclosing(self._verified()) as pieces:
                if self._staged.file is None:  # other gateways of the group have them
                    self._path = await self._workspace.copy_of(pieces)
                else:
                    async for _ in pieces:
                        pass
                    self._path = str(self._staged.file.path.absolute())
        return self._path

    async def _verified(self) -> AsyncGenerator[bytes]:
        digest = hashlib.sha512()
        async with aclosing(self._staged.whole(self._environment.limits.data_chunk_bytes)) as pieces:
            async for piece in self._meter.counted(pieces):
                await asyncio.to_thread(digest.update, piece)
                yield piece
        if digest.hexdigest() != self._sha512:
            raise DataUnavailable("the staged data were corrupted on the gateway's disk: import them again")

    def _use_result(self, path: str) -> None:
        self._data = self._workspace.data(path)
        self._path = path
        self._workspace.free(but=path)

    async def _unpack(self, disk: str) -> None:
        sector = await self._first_sector()
        for beginning, what, kind in PACKED:
            if kind in UNPACKERS and re.match(beginning, sector):
                source = await self._file()
                target = self._workspace.create_file()
                self._meter.begin("unpacking", 100)
                ended = await self._workspace.run("unpack", kind, source, target)
                if ended.status:
                    raise self._refusal(f"are {what}, and can't be unpacked", ended, kind)
                self._use_result(target)
        check_unpacked(await self._first_sector(), disk)

    async def _convert(self, disk: str, wanted: str) -> None:
        if shutil.which("qemu-img") is None:
            raise Unavailable("the data can't be converted: ask the operator to install qemu-img on the gateways")
        source = await self._file()
        target = self._workspace.create_file()
        self._meter.begin(f"converting from {disk} to {wanted}", 100)
        info = json.loads(await self._run_qemu_img("info", disk, "--output=json", source))
        details = info.get("format-specific", {}).get("data", {})
        is_split = any(extent["filename"] != source for extent in details.get("extents", ()))
        # QEMU would read a differencing VHD as if its parent were empty.
        has_parent = disk == "vhd" and re.match(rb"(?s)conectix.{52}\0\0\0\x04", await self._first_sector())
        if "backing-filename" in info or "data-file" in details or is_split or has_parent:
            raise BadRequest(f"The data are {disk} and refer to other files: merge them into one, and import that")
        if info.get("encrypted"):
            raise BadRequest(f"The data are encrypted {disk}, which can't be converted: upload them without an import")
        if wanted == "raw" and info["virtual-size"] > self._workspace.largest.size:
            raise BodyTooLarge(self._workspace.largest.refusal)
        await self._run_qemu_img("check", disk, source)  # `convert` reads zeros where a file is truncated
        if disk != "raw":
            ended = await self._workspace.run("whole", DRIVERS[disk], source)
            if ended.status:
                raise self._refusal(f"can't be converted from {disk}", ended, "qemu-img map")
        await self._run_qemu_img("convert", disk, "-p", "-O", DRIVERS[wanted], source, target)
        self._use_result(target)

    async def _run_qemu_img(self, command: str, disk: str, *arguments: str) -> bytes:
        """Run a `qemu-img` command with the explicit input format `disk`, and return its output.

        QEMU must never guess a format. Raises BadRequest if the command fails.
        """
        ended = await self._workspace.run("run", "qemu-img", command, "-f", DRIVERS[disk], *arguments)
        if ended.status not in (_CHECK_OK_STATUSES if command == "check" else (0,)):
            raise self._refusal(f"can't be converted from {disk}", ended, f"qemu-img {command}")
        return ended.output

    def _refusal(self, what: str, ended: ProcessResult, command: str) -> BadRequest:
        complaint = "".join(filter(str.isprintable, ended.complaint.replace(str(self._path), "FILE")))[:200]
        return BadRequest(f"The data {what}: {complaint.rstrip('.')}. Try `{command}` on the file; nothing was kept")


def _largest(environment: ImportEnvironment, quota: Allowance | None) -> Allowance:
    size, key = min(
        (environment.rules.result_max_bytes, "import.result_max_bytes"),
        (environment.limits.image_max_bytes, "limits.image_max_bytes"),
    )
    if quota is not None and quota.size < size:
        return Allowance(max(quota.size, 0), quota.refusal)
    return Allowance(size, f"unpacked or converted, the data have more than {size} bytes ({key}): use a smaller disk")
