"""The image lists that real clients request. Each must cost its result at a gateway, whatever the catalogue's size.

The queries are those of Nova 34, Cinder 29, Horizon 27, openstacksdk 4.27, python-openstackclient 10.8, Octavia,
Terraform's OpenStack provider, Packer's OpenStack plugin and `zonegw server`. python-glanceclient adds `limit=200` if
its caller sets no page size.

The placeholders of a query, for `str.format`:

- `name`, `tag`, `uuid`: an image's name, tag and ID;
- `owner`: a project's ID;
- `instance_uuid`: a server's ID;
- `device`: a value of the property `server_disk_device`;
- `since`: a time such as 2026-01-31T00:00:00Z;
- `size`: a number of bytes.
"""

from typing import NamedTuple


class ClientList(NamedTuple):
    """A list request: the client, the place in its source that sends it, and the template of its path and query."""

    client: str
    source: str
    query: str


def _lists(client: str, source: str, *queries: str) -> tuple[ClientList, ...]:
    return tuple(ClientList(client, source, f"/v2/images?{query}".rstrip("?")) for query in queries)


_NEWEST_FIRST = "sort_key=created_at&sort_dir=desc"
_BY_NAME = "sort_key=name&sort_dir=asc"
_PACKER = "member_status=accepted&sort=created_at:desc&status=active"

CLIENT_LISTS: tuple[ClientList, ...] = (
    *_lists(
        "Nova",
        "nova/compute/manager.py: _rotate_backups",
        "image_type=backup&backup_type=daily&instance_uuid={instance_uuid}&limit=200&" + _NEWEST_FIRST,
    ),
    *_lists(
        "Nova",
        "nova/api/openstack/compute/images.py: _get_filters",
        "limit=200",
        "name={name}&limit=200",
        "instance_uuid={instance_uuid}&limit=200",
        "image_type=snapshot&limit=200",
        "status=saving&limit=200",
        "updated_at=gte:{since}&limit=200",
    ),
    *_lists("Cinder", "cinder/api/v3/volumes.py: _image_uuid_from_ref", "name={name}&limit=200"),
    *_lists(
        "Horizon",
        "openstack_dashboard/dashboards/project/images/utils.py: get_available_images",
        "visibility=public&status=active&limit=1000&" + _NEWEST_FIRST,
        "owner={owner}&status=active&limit=1000&" + _NEWEST_FIRST,
        "visibility=community&status=active&limit=1000&" + _NEWEST_FIRST,
        "visibility=shared&status=active&limit=1000&" + _NEWEST_FIRST,
    ),
    *_lists(
        "Horizon",
        "openstack_dashboard/dashboards/project/images/images/forms.py: CreateImageForm",
        "disk_format=aki&limit=1000&" + _NEWEST_FIRST,
    ),
    *_lists(
        "Horizon",
        "openstack_dashboard/dashboards/admin/instances/views.py: AdminIndexView",
        "limit=1000&" + _NEWEST_FIRST,
        "visibility=community&limit=1000&" + _NEWEST_FIRST,
        "name={name}&limit=1000&" + _NEWEST_FIRST,
    ),
    *_lists(
        "Horizon",
        "openstack_dashboard/dashboards/admin/images/views.py: IndexView",
        "limit=21&" + _BY_NAME,
        "name={name}&limit=21&" + _BY_NAME,
        "status=deactivated&limit=21&" + _BY_NAME,
        "disk_format=iso&limit=21&" + _BY_NAME,
        "size_min={size}&limit=21&" + _BY_NAME,
        "size_max={size}&limit=21&" + _BY_NAME,
    ),
    *_lists(
        "Horizon",
        "openstack_dashboard/dashboards/project/static: launch-instance-model.service.js",
        "status=active&limit=1000&" + _BY_NAME,
        "status=active&visibility=community&limit=1000&" + _BY_NAME,
    ),
    *_lists(
        "Octavia",
        "octavia/image/drivers/glance_driver.py: get_image_id_by_tag",
        "tag={tag}&status=active&sort=created_at:desc&limit=2",
        "tag={tag}&status=active&owner={owner}&sort=created_at:desc&limit=2",
    ),
    *_lists("openstacksdk", "openstack/image/v2/image.py: Image.find", "name={name}", "os_hidden=True"),
    *_lists("openstacksdk", "openstack/cloud/_image.py: list_images", "", "member_status=all"),
    *_lists(
        "openstackclient",
        "openstackclient/image/v2/image.py: ListImage",
        "visibility=public",
        "visibility=private",
        "visibility=shared&member_status=pending",
        "visibility=all",
        "status=queued",
        "tag={tag}",
        "owner={owner}",
    ),
    *_lists("openstackclient", "openstackclient/compute/v2/server.py: ListServer", "id=in:{uuid}"),
    *_lists(
        "Terraform",
        "openstack/data_source_openstack_images_image_v2.go: dataSourceImagesImageV2Read",
        "name={name}&sort=name:asc&status=active",
        "name={name}&sort=name:asc&status=active&visibility=public",
        "tag={tag}&sort=name:asc&status=active",
        "owner={owner}&sort=name:asc&status=active",
        "os_hidden=true&sort=name:asc&status=active",
        "container_format=ova&sort=name:asc&status=active",
        "tag={tag}&sort=updated_at:desc&status=active&visibility=public",
    ),
    *_lists("Packer", "builder/openstack/step_source_image_info.go: Run", "name={name}"),
    *_lists(
        "Packer",
        "builder/openstack/run_config.go: ImageFilterOptions.Build",
        "name={name}&visibility=public&" + _PACKER,
        "owner={owner}&tag={tag}&" + _PACKER,
    ),
    *_lists(
        "zonegw server",
        "zonegw/servers/backup/rotation.py: read_own_backups",
        "sort=created_at:desc&owner={owner}&instance_uuid={instance_uuid}&image_type=backup&backup_type=daily",
    ),
    *_lists(
        "zonegw server",
        "zonegw/servers/backup/temporaries.py",
        "owner={owner}&image_type=temporary",
        "owner={owner}&instance_uuid={instance_uuid}&server_point={uuid}&server_disk=vdb",
    ),
    *_lists(
        "zonegw server",
        "zonegw/servers/backup/unfinished_rollbacks.py",
        "owner={owner}&instance_uuid={instance_uuid}",
    ),
    *_lists(
        "zonegw server",
        "zonegw/servers/backup/upload.py: _expected_size",
        "owner={owner}&status=active&server_disk_device={device}",
    ),
)
