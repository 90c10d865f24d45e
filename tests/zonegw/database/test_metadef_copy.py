"""The gateway's copy of the metadata definitions."""

from zonegw.database import metadefs


def namespace(name, revision, **definition):
    return {"namespace": name, "revision": revision, "created_at": 1, "updated_at": 1, "definition": definition}


def test_an_invalid_namespace_in_the_full_list_keeps_its_last_good_version_until_the_next_change(store):
    with store.transaction() as txn:
        metadefs.replace_all(txn, [namespace("kept", 9, owner="p"), namespace("deleted", 9)])
        # A restored registry has lower revisions.
        metadefs.replace_all(txn, [namespace("kept", 2, tags=1), namespace("new", 2, tags=1), {}, None])
        assert metadefs.names(txn) == ["kept"]
        assert metadefs.get(txn, "kept")["definition"] == {"owner": "p"}
        metadefs.apply(txn, {"namespace": "kept", "position": [2, 3], "metadef": namespace("kept", 3)})
        assert metadefs.get(txn, "kept") == namespace("kept", 3)
