"""Fills a real Glance with every kind of record that sites have. SQL makes those of older releases."""

import hashlib
import json
import random
from uuid import uuid4

from chaos.cluster.processes import wait_until
from ops.dev import setup

SECRET = "never-shown"
WEB_DATA = b"from the web" * 1000
TWIN = "7e57ab1e-0000-4000-8000-000000000001"


def data_of(name):
    return random.Random(name).randbytes((1 << 20) + 5 if name == "segments" else 4096)


def regional(glance, region, owner):
    """What each region has under the same name, and one image that both have."""
    return {
        "ubuntu": glance.add(data_of(region), name="ubuntu-24.04", visibility="public"),
        "amphora": glance.add(data_of(f"amphora {region}"), name="amphora", tags=["amphora"], owner=owner),
        "twin": glance.add(data_of("twin"), id=TWIN, name="twin", owner=owner),
        "hidden": glance.add(data_of("hidden"), os_hidden=True, visibility="private", owner=owner),
        "community": glance.add(data_of("community"), visibility="community", owner=owner),
        "hidden community": glance.add(None, visibility="community", os_hidden=True, owner=owner),
    }


def awkward(glance, owner, member, web_url):
    """UUIDs by kind."""
    by_api = {
        "ceph": {"store": "ceph"}, "cloned": {"store": "ceph"}, "lender": {"store": "ceph"}, "s3": {"store": "s3"},
        "protected": {"protected": True, "min_disk": 3, "min_ram": 512},
        "many": {"tags": [f"t{n}" for n in range(128)], **{f"p{n}": "" for n in range(129)}},
        "long value": {"a": "x" * 65535}, "long values": {"a": "x" * 40000, "b": "é" * 20000},
        "empty": {"tags": [""], "": "no name", "nul": "a\0b", "a/b~c": "ü", "null": "x"},
        "upper case": {"id": str(uuid4()).upper()}, "own format": {"disk_format": "luks2"}, "members": {},
        "deactivated": {}, "two stores": {}, "no location": {},
    }  # fmt: skip
    by_sql = {
        "no name": {"name": None}, "no owner": {"owner": None}, "wrong format": {"disk_format": "qcow2"},
        "md5 only": {"os_hash_algo": None, "os_hash_value": None},
        "no hash": {"os_hash_algo": None, "os_hash_value": None, "checksum": None},
        **{
            algo: {"os_hash_algo": algo, "os_hash_value": hashlib.new(algo, data_of(algo)).hexdigest()}
            for algo in ("sha256", "sha384")
        },
    }  # fmt: skip
    made = {kind: glance.add(data_of(kind), name=kind, owner=owner, **by_api.get(kind, {})) for kind in by_api | by_sql}
    made["segments"], unknown_size = glance.add(None, name="segments"), {"Transfer_Encoding": "chunked"}
    glance.ask(
        "PUT", f"images/{made['segments']}/file", data_of("segments"), X_Image_Meta_Store="swift", **unknown_size
    )
    made["size 0"] = glance.add(b"", name="size 0")
    without_upload = {
        **{status: {"status": status} for status in ("queued", "saving", "uploading", "importing", "killed")},
        "borrower": {"status": "active", "size": 4096},
        "web": {"status": "active", "size": len(WEB_DATA), "checksum": hashlib.md5(WEB_DATA).hexdigest()},
    }
    made |= {kind: glance.add(None, name=kind, owner=owner) for kind in without_upload}
    glance.ask("POST", f"images/{made['deactivated']}/actions/deactivate")
    for project, status in ((member, "accepted"), ("second", "rejected"), ("third", "pending")):
        glance.ask("POST", f"images/{made['members']}/members", {"member": project})
        glance.ask("PUT", f"images/{made['members']}/members/{project}", {"status": status})
    glance.ask("POST", f"images/{made['two stores']}/import", {"method": {"name": "copy-image"}, "stores": ["ceph"]})
    tasks = f"images/{made['two stores']}/tasks"
    assert wait_until(lambda: glance.ask("GET", tasks)["tasks"][0]["status"] == "success", 60, 0.2)
    assert wait_until(lambda: "os_glance_import_task" not in glance.ask("GET", tasks.removesuffix("/tasks")), 60, 0.2)
    lent = glance.ask("GET", f"images/{made['lender']}/locations")[0]["url"]
    with glance.database() as sql:
        for kind, columns in (by_sql | without_upload).items():
            settings = ", ".join(f"{name} = ?" for name in columns)
            sql.execute(f"UPDATE images SET {settings} WHERE id = ?", [*columns.values(), made[kind]])
        for kind, url, store in (("borrower", lent, "ceph"), ("web", f"{web_url}?token={SECRET}", "web")):
            sql.execute(
                "INSERT INTO image_locations (image_id, value, meta_data, status, deleted, created_at) "
                "VALUES (?, ?, ?, 'active', 0, '2019-01-01 00:00:00')", [made[kind], url, json.dumps({"store": store})],
            )  # fmt: skip
        sql.execute("DELETE FROM image_locations WHERE image_id = ?", [made["no location"]])
        sql.execute("UPDATE image_properties SET value = NULL WHERE name = 'null'")
        for table in ("images", "image_members"):
            sql.execute(
                f"UPDATE {table} SET created_at = '2019-01-02 03:04:05.000000', updated_at = '2020-02-29 23:59:59'"
            )
    shipped = json.loads((setup.GLANCE.path / "etc/glance/metadefs/compute-quota.json").read_text())
    own = {"namespace": "Our own::Tiers", "properties": {"tier": {"title": "Tier", "type": "string", "enum": ["gold"]}}}
    for namespace in (shipped, own):
        glance.ask("POST", "metadefs/namespaces", namespace)
    return made
