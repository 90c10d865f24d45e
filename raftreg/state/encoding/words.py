"""Shortens the strings in stored image rows: a common word becomes a number, and a hash or UUID becomes bytes.

Each string has one short form, which decodes losslessly. This is part of the stored format: peers compare digests.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

Short = str | int | bytes | None

# A word is stored as its position: any change, an addition too, needs a feature level. The first 128 take one byte.
_WORDS = """
queued saving active deactivated private shared community public raw qcow2 vmdk iso bare sha512 sha256 default
name owner status visibility disk_format container_format min_disk min_ram size virtual_size checksum os_hash_algo
os_hash_value protected os_hidden tags locations replication listed_in created uploaded changed
image_type backup_type instance_uuid base_image_ref boot_roles user_id owner_id owner_user_name owner_project_name
image_location image_state kernel_id ramdisk_id clean_attempts description architecture hypervisor_type
os_type os_distro os_version os_admin_user os_require_quiesce bdm_v2 block_device_mapping root_device_name
hw_cdrom_bus hw_disk_bus hw_input_bus hw_machine_type hw_pointer_model hw_video_model hw_vif_model hw_scsi_model
hw_rng_model hw_firmware_type hw_qemu_guest_agent hw_vif_multiqueue_enabled
owner_specified.openstack.md5 owner_specified.openstack.sha256 owner_specified.openstack.object
properties.image_location properties.image_state properties.owner_id properties.kernel_id properties.ramdisk_id
properties.os_type backup snapshot daily weekly available linux windows ubuntu debian centos rocky rhel x86_64 aarch64
virtio virtio-scsi scsi sata ide usb usbtablet pc q35 cirrus qxl uefi bios qemu kvm yes true false True False
admin member member,reader reader,member /dev/vda ceph rbd swift s3 file
uploading importing killed pending deleted unshared reactivated ami ari aki vhd vhdx vdi ploop ovf ova docker compressed
monthly fedora almalinux opensuse sles freebsd e1000 vga root /dev/sda vm_mode hvm os_secure_boot os_shutdown_timeout
hw_architecture hw_cpu_policy hw_mem_page_size hw_video_ram hw_watchdog_action hw_tpm_model hw_tpm_version
img_config_drive img_signature img_signature_hash_method img_signature_key_type img_signature_certificate_uuid
signature_verified cinder_encryption_key_id cinder_encryption_key_deletion_policy on_image_deletion
os_glance_importing_to_stores os_glance_failed_import os_glance_import_task
"""
WORDS = tuple(re.findall("[^ \n]+", _WORDS))
_NUMBERS = {word: number for number, word in enumerate(WORDS)}
# The length of the bytes identifies their kind: hexadecimal digits have 16, 32 or 64; UUIDs and request IDs are padded.
_UUID_BYTES = 17
_REQUEST_BYTES = 18
_is_uuid = re.compile(r"(?:req-)?[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}").fullmatch
# Limits of the encoding cache and of the decoding cache. Each takes about a megabyte.
_REMEMBERED_MAX = 4096
_REMEMBERED_CHARS_MAX = 128


def encode_hex(text: str | None) -> Short:
    """Convert a string of lower-case hexadecimal digits to bytes if that is reversible. Return any other value
    unchanged.
    """
    if not text:
        return text
    try:
        octets = bytes.fromhex(text)
    except ValueError:
        return text
    return octets if octets.hex() == text else text


def uuid_text(octets: bytes) -> str:
    """Format the first 16 bytes of `octets` as a UUID with hyphens."""
    digits = octets.hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:32]}"


class _ShortForms(dict[str | None, Short]):
    """A cache that maps strings to their compact encoding. Most strings recur, and a hit in a dict runs no Python
    code.
    """

    def __missing__(self, text: str | None) -> Short:
        chars = len(text or "")
        if chars > _REMEMBERED_CHARS_MAX:
            return text
        form: Short = text
        if text in _NUMBERS:
            form = _NUMBERS[text]
        elif chars in (32, 64, 128):
            form = encode_hex(text)
        elif text and chars in (36, 40) and _is_uuid(text):
            form = bytes.fromhex(text[-36:].replace("-", "")) + (b"\0" if chars == 36 else b"\0\0")
        if len(self) >= _REMEMBERED_MAX:
            self.clear()
        self[text] = form
        return form


class _Strings(dict[Short, str | None]):
    def __missing__(self, form: Any) -> str | None:
        text: str | None = form
        if type(form) is bytes:
            if len(form) == _UUID_BYTES:
                text = uuid_text(form)
            elif len(form) == _REQUEST_BYTES:
                text = "req-" + uuid_text(form)
            else:
                text = form.hex()
        elif type(form) is int:
            text = WORDS[form]
        elif len(form or "") > _REMEMBERED_CHARS_MAX:
            return text
        if len(self) >= _REMEMBERED_MAX:
            self.clear()
        self[form] = text
        return text


encode_string: Callable[[str | None], Short] = _ShortForms().__getitem__
"""Shorten a string for an image's stored row: a common word to a number, a hash or UUID to bytes. Others stay
unchanged.
"""
decode_string: Callable[[Short], Any] = _Strings().__getitem__
"""Restore a string that `encode_string` has shortened for storage."""
