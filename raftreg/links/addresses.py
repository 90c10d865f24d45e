"""Where the other voters and learners listen: by the log, or as configured.

The log has the addresses of peers that were added or moved while the registry ran. All others are where this peer's
configuration says, which may be a proxy.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftreg.raft.membership import Members


class Addresses:
    """`raft` and `api` are the configured addresses, by name."""

    def __init__(self, name: str, members: Members, raft: Mapping[str, str], api: Mapping[str, str]) -> None:
        self._name = name
        self._members = members
        self._raft = raft
        self._api = api
        self.news = ""
        """For clients, once the voters have changed: their names, with =URL if they were added or moved. In a later
        generation there may be others than clients know, with ~URL as this peer is configured."""
        members.on_change(self._tell_news)
        self._tell_news()

    def _tell_news(self) -> None:
        configured = self._api if self._members.began_anew else {}
        if self._members.effect.index > 0 or configured:
            voters = [item for item in sorted(self._members.effect.members.items()) if item[1].votes]
            places = {name: f"~{url}" for name, url in configured.items()}
            self.news = " ".join(
                f"{name}={member.api}" if member.api else name + places.get(name, "") for name, member in voters
            )

    def _names(self) -> set[str]:
        """A removed peer is among them until its removal is committed; before the first change, all that are
        configured."""
        committed = self._members.committed
        first = self._raft.keys() if committed.index == 0 else ()
        return {*self._members.effect.members, *committed.members, *first}

    def is_voter(self, name: str, incarnation: int) -> bool:
        """Whether this is a present voter, by the name and number in its certificate."""
        return name in self._members.effect.voters and not self._members.committed.has_removed(name, incarnation)

    def is_member(self, name: str) -> bool:
        """Whether a present voter or learner has this name."""
        return name in self._members.effect.members or name in self._members.committed.members

    def raft(self) -> dict[str, tuple[str, ...]]:
        """The addresses of the other peers, the latest first. Until a peer has moved, it is still at an earlier one."""
        sets = self._members.effect.members, self._members.committed.members
        found = {}
        for name in sorted(self._names() - {self._name}):
            logged = [members[name].raft for members in sets if name in members]
            found[name] = tuple(dict.fromkeys(filter(None, [*logged, self._raft.get(name)])))
        return {name: addresses for name, addresses in found.items() if addresses}

    def own(self) -> str:
        """The address of this peer for others."""
        return self.logged() or self._raft.get(self._name, "")

    def logged(self) -> str:
        """The same if it is from the log; otherwise empty, since others may have to use a proxy."""
        member = self._members.effect.members.get(self._name)
        return "" if member is None else member.raft

    def api(self) -> dict[str, str]:
        """The API URLs of all voters and learners, this one included, as far as they are known."""
        members = self._members.effect.members
        found = {name: members[name].api or self._api.get(name, "") for name in members}
        return {name: url for name, url in found.items() if url}
