"""The directory of a peer's archive files."""

from raftreg.archive.directory import Directory


def test_a_peer_that_looks_for_its_files_has_a_directory_into_which_they_can_be_copied(tmp_path):
    directory = Directory(tmp_path)
    directory.path.parent.mkdir()
    assert directory.collect_garbage([], 1) == set()
    assert directory.path.is_dir()
