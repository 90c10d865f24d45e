"""Keeps secrets, or all free text, out of what a backup records. Other zones' catalogues have its properties."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from msgspec.structs import replace

from raftreg.service.human_values import listed
from zonegw.servers.backup.options import NO_BACKUP, Selection
from zonegw.servers.model.description import Description
from zonegw.servers.model.details import Details
from zonegw.servers.model.secret_forms import has_secret, is_secret
from zonegw.servers.model.topology import AnyResource, Group
from zonegw.servers.model.volumes import Volume

# Nova schedules and builds a server by this image metadata of its boot volume.
_BOOT_PROPERTY = re.compile(r"(hw_|os_|img_|vmware_|hypervisor_|trait:).*|architecture|vm_mode|(kernel|ramdisk)_id")
# A project can have hundreds of resources, and the remark on them is one line of a report.
_NAMED_MAX = 8


@dataclass(frozen=True)
class TextFilter:
    """Makes copies of a backup's records that lack suspected secrets, and that name what they lack.

    With `omits_all`, they lack other free text too. The tags and metadata that `selection` names then stay, because
    --expire-deleted chooses deleted servers by them. Names always stay, because a restore matches resources by name.
    """

    omits_all: bool = False
    selection: Selection = field(default_factory=lambda: Selection(""))

    def description(self, description: Description) -> Description:
        selection = self.selection
        metadata, left_out = self._metadata("metadata", description.metadata, lambda key: key in selection.metadata)
        needed_tags = {NO_BACKUP, *selection.tags, *selection.excluded_tags}
        tags = [tag for tag in description.tags if not (has_secret(tag) if tag in needed_tags else self._omits(tag))]
        kept = replace(description, metadata=metadata, tags=tags, omits_free_text=self.omits_all)
        if tags != description.tags:
            left_out.append("some tags" if tags else "tags")
            kept.absent_tags = [tag for tag in selection.excluded_tags if tag not in description.tags]
        kept.left_out = description.left_out + left_out
        return kept

    def details(self, details: Details) -> Details:
        kept = replace(
            details,
            description=None if self._omits(details.description) else details.description,
            lock="" if self._omits(details.lock) else details.lock,
            extra_specs={key: value for key, value in details.extra_specs.items() if not has_secret(f"{key}={value}")},
            resources=list(map(self._resource, details.resources)),
            volumes=list(map(self._volume, details.volumes)),
        )
        left_out = _changed(
            details, kept, description="its description", lock="its lock's reason", extra_specs="some extra specs"
        )
        for old, new in zip(details.resources, kept.resources, strict=True):
            parts = _changed(old, new, description="the description", tags="tags", rules="rule descriptions")
            left_out += [f"{part} of {old.title}" for part in parts]
        if len(left_out) > _NAMED_MAX:
            left_out[_NAMED_MAX:] = [f"{len(left_out) - _NAMED_MAX} more"]
        if left_out:
            kept.remarks = [*details.remarks, f"its backup omits text that may be secret: {listed(left_out)}"]
        return kept

    def _resource(self, resource: AnyResource) -> AnyResource:
        if isinstance(resource, Group):
            rules = [
                replace(rule, description=None) if self._omits(rule.description) else rule for rule in resource.rules
            ]
            resource = replace(resource, rules=rules)
        description = "" if self._omits(resource.description) else resource.description
        return replace(resource, description=description, tags=[tag for tag in resource.tags if not self._omits(tag)])

    def _volume(self, volume: Volume) -> Volume:
        metadata, left_out = self._metadata("metadata", volume.metadata, lambda key: key == NO_BACKUP)
        image_metadata, image_left_out = self._metadata(
            "image metadata", volume.image_metadata, _BOOT_PROPERTY.fullmatch
        )
        kept = replace(
            volume,
            description=None if self._omits(volume.description) else volume.description,
            tag=None if has_secret(volume.tag or "") else volume.tag,  # the guest finds its disk by the tag
            metadata=metadata,
            image_metadata=image_metadata,
        )
        kept.left_out = _changed(volume, kept, description="description", tag="device tag") + left_out + image_left_out
        return kept

    def _metadata(
        self, label: str, metadata: Mapping[str, str], is_needed: Callable[[str], object]
    ) -> tuple[dict[str, str], list[str]]:
        """Return the items to record, and phrases that name the others. A key is free text too."""
        kept = {}
        left_out = []
        for key, value in metadata.items():
            if is_secret(key, value) or (self.omits_all and not is_needed(key)):
                left_out.append(f"some {label}" if self._omits(key) else f"{label} {key}")
            else:
                kept[key] = value
        return kept, list(dict.fromkeys(left_out))

    def _omits(self, text: str | None) -> bool:
        return bool(text and (self.omits_all or has_secret(text)))


def _changed(old: object, new: object, **phrases: str) -> list[str]:
    """Return the phrase for each of the named fields in which two records differ."""
    return [phrase for name, phrase in phrases.items() if getattr(old, name, None) != getattr(new, name, None)]
