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


def test_a_namespace_whose_delete_a_restore_undoes_is_private_until_it_is_changed_again(store):
    public = [namespace(name, 5, visibility="public", owner="p") for name in ("in the feed", "in a resync")]
    with store.transaction() as txn:
        metadefs.replace_all(txn, public)
        metadefs.apply(txn, {"namespace": "in the feed", "position": [1, 6], "metadef": None})
        metadefs.replace_all(txn, [])
        for _restore in range(2):
            metadefs.replace_all(txn, public)
            assert [one["definition"] for one in metadefs.withheld(txn)] == [
                {"visibility": "private", "owner": "p"}
            ] * 2
        metadefs.replace_all(txn, [])
        metadefs.replace_all(txn, [namespace("in the feed", 2, owner="former")])
        assert metadefs.get(txn, "in the feed")["definition"] == {}
        metadefs.replace_all(txn, [])
        published = [one | {"updated_at": 1000} for one in public]
        metadefs.replace_all(txn, published)
        assert [metadefs.get(txn, one["namespace"]) for one in published] == published


def test_only_the_last_deleted_namespaces_are_remembered(store):
    public = [namespace(f"{number:04}", 5, visibility="public") for number in range(metadefs.DELETED_MAX + 1)]
    with store.transaction() as txn:
        for listed in (public, [], public):
            metadefs.replace_all(txn, listed)
        assert [one["namespace"] for one in metadefs.withheld(txn)] == [one["namespace"] for one in public[1:]]
