"""A peer's clean-up of partial backups deletes only files that have its own kind of name."""

from raftreg.backup.retention import file_name, remove_partial


def test_partial_files_of_other_peers_and_programs_stay(tmp_path):
    own = file_name("cluster", "a", 0)
    others = [file_name("cluster", "b", 0), own.removeprefix("cluster-a-"), own.removesuffix(".backup")]
    for name in (own, *others):
        (tmp_path / f".{name}.partial").touch()
    assert remove_partial(tmp_path, "cluster", "a") == 1
    assert {file.name for file in tmp_path.iterdir()} == {f".{name}.partial" for name in others}
