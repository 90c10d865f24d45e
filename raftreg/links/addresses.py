"""Finds the addresses of voters and learners, in the Raft log or else in the configuration.

The log has the addresses of peers that were added or moved while the cluster ran. All other addresses come from this
peer's configuration, and may be those of a proxy.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftreg.raft.membership import Members


class Addresses:
    """The current Raft and API addresses of the cluster's members. The arguments `raft` and `api` are the configured
    addresses by peer name, which the log may override.
    """

    def __init__(self, name: str, members: Members, raft: Mapping[str, str], api: Mapping[str, str]) -> None:
        self._name = name
        self._members = members
        self._raft = raft
        self._api = api
        self.news = ""
        """The space-separated list of voters from which clients learn of membership changes; empty before the first
        change.

        A voter that was added or moved appears as NAME=URL, and any other as NAME. After an offline change clients may
        not know the others either, so these appear as NAME~URL, with the URL from this peer's configuration.
        """
        members.on_change(self._update_voter_list)
        self._update_voter_list()

    def _update_voter_list(self) -> None:
        configured = self._api if self._members.began_anew else {}
        if self._members.effect.index > 0 or configured:
            voters = [item for item in sorted(self._members.effect.members.items()) if item[1].votes]
            places = {name: f"~{url}" for name, url in configured.items()}
            self.news = " ".join(
                f"{name}={member.api}" if member.api else name + places.get(name, "") for name, member in voters
            )

    def _names(self) -> set[str]:
        """Return the names of all voters and learners. A removed peer is included until its removal is committed. All
        configured peers are included until the first membership change is committed.
        """
        committed = self._members.committed
        first = self._raft.keys() if committed.index == 0 else ()
        return {*self._members.effect.members, *committed.members, *first}

    def is_voter(self, name: str, incarnation: int) -> bool:
        """Return whether the name and incarnation from a certificate belong to a current voter."""
        return name in self._members.effect.voters and not self._members.committed.has_removed(name, incarnation)

    def is_member(self, name: str) -> bool:
        """Return whether a voter or learner has this name, in the current or the committed membership."""
        return name in self._members.effect.members or name in self._members.committed.members

    def raft(self) -> dict[str, tuple[str, ...]]:
        """Return the Raft addresses of each other peer, the newest first. A peer that is being moved may still listen
        at an older address.
        """
        sets = self._members.effect.members, self._members.committed.members
        found = {}
        for name in sorted(self._names() - {self._name}):
            logged = [members[name].raft for members in sets if name in members]
            found[name] = tuple(dict.fromkeys(filter(None, [*logged, self._raft.get(name)])))
        return {name: addresses for name, addresses in found.items() if addresses}

    def own(self) -> str:
        """Return the Raft address at which other peers reach this peer."""
        return self.logged() or self._raft.get(self._name, "")

    def logged(self) -> str:
        """Return this peer's Raft address as the log records it, or an empty string. The configured address is no
        substitute, since other peers may have to use a proxy.
        """
        member = self._members.effect.members.get(self._name)
        return "" if member is None else member.raft

    def api(self) -> dict[str, str]:
        """Return the known API URLs of all voters and learners, including this peer."""
        members = self._members.effect.members
        found = {name: members[name].api or self._api.get(name, "") for name in members}
        return {name: url for name, url in found.items() if url}
