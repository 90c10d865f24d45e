"""The journal refuses calls that would leave a gap in the Raft log, instead of storing it."""

import pytest

from raftreg.raft.journal import Journal
from raftreg.storage.identity import initialise
from raftreg.storage.store import Store


@pytest.fixture
def journal(tmp_path):
    """A log with the entries 1 to 5, all of term 1."""
    initialise(tmp_path, cluster_id="test", peer="a", peers="a")
    store = Store(tmp_path, map_size_bytes=1 << 26, sync=False)
    journal = Journal(store)
    for index in range(1, 6):
        journal.add(b"entry", index, 1)
    yield journal
    store.close()


@pytest.mark.parametrize("index", [5, 7])
def test_an_entry_must_follow_the_last(journal, index):
    with pytest.raises(RuntimeError, match="does not follow the last entry, 5"):
        journal.add(b"other", index, 1)
    assert [entry.log_index for entry in journal] == [1, 2, 3, 4, 5]


def test_an_entry_before_a_tentative_truncation_is_refused_and_the_truncated_entries_return(journal):
    journal.deleteEntriesFrom(3)
    with pytest.raises(RuntimeError, match="the truncated part of the log begins at 4"):
        journal.add(b"other", 3, 2)
    journal.end_message()
    assert (journal.last_index, journal.last_term) == (5, 1)


def test_a_second_truncation_in_one_message_is_refused_and_the_truncated_entries_return(journal):
    journal.deleteEntriesFrom(3)
    with pytest.raises(RuntimeError, match="second truncation"):
        journal.clear()
    journal.end_message()
    assert [entry.log_index for entry in journal] == [1, 2, 3, 4, 5]
