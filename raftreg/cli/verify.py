"""`raftreg verify`: compares the states of all peers and checks them for corruption."""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rich.progress import Progress, TextColumn

from raftreg import config, errors
from raftreg.cli.connection import DONE, FAILED, Commands, add_command, advise_if_unreachable, call_registry, print_json
from raftreg.cli.progress import bar, bars
from raftreg.client.client import Client
from raftreg.service.printing import Cell, PlainTable, Style, print_table

_EXAMPLES = """\
  raftreg verify
  raftreg verify --scrub
  raftreg verify --offline /srv/registry/a
"""
_COMMON_INDEX_S = 10.0
"""How long to look for a log index at which all peers have a digest. Without writes the first attempt finds one."""
_DIGEST_POLL_S = 0.1
_AHEAD = 3
"""The factor that chooses a future log index at which the peers' digests are compared.

The index is ahead of the peers by this multiple of the entries applied since the last poll, because they must learn of
it before they reach it.
"""
_REQUEST_TIMEOUT_S = 5.0
"""The timeout of a digest or scrub request. It allows for a peer that is busy scrubbing."""
_SCRUB_POLL_S = 0.5
_SCRUB_SILENCE_S = 10.0
"""How long a scrubbing peer may fail to respond before its scrub counts as failed."""
_AGREES = "agrees"
_DEVIATES = "deviates"
_UNREACHABLE = "away"  # the released value in JSON; the table shows "unreachable"
_NOT_COMPARED = "not compared"
_STYLES: dict[str, Style] = {_AGREES: "green", _DEVIATES: "bold red", _UNREACHABLE: "red", _NOT_COMPARED: "yellow"}
_COLUMNS = ("peer", "role", "applied", "digest", "scrub", "verdict")
_DIGEST_SHOWN = 12

Answer = dict[str, Any] | errors.RegistryError


def add(commands: Commands, summary: str) -> None:
    parser = add_command(
        commands,
        "verify",
        summary,
        run,
        description="Exit status 0 if all peers agree and no corruption is found, otherwise 1. --offline opens the "
        "store in DIR read-only, while its peer is stopped; it needs memory for all images.",
        examples=_EXAMPLES,
    )
    parser.add_argument(
        "--scrub", action="store_true", help="make every peer check its database and archive files for corruption first"
    )
    parser.add_argument(
        "--offline",
        type=Path,
        metavar="DIR",
        help="check the files of this stopped peer, instead of the running cluster",
    )


def run(arguments: argparse.Namespace) -> int:
    return _offline(arguments) if arguments.offline is not None else _online(arguments)


# -- online -------------------------------------------------------------------------------------------------------


@dataclass
class Verification:
    """The digest reports of all peers, by URL. `index` is the log index compared, or None if they have none in
    common.
    """

    index: int | None
    answers: dict[str, Answer]
    troubles: list[str] = field(default_factory=list)

    def digest(self, url: str) -> str | None:
        answer = self.answers[url]
        if isinstance(answer, errors.RegistryError) or self.index is None:
            return None
        digest: str | None = answer["digests"].get(str(self.index))
        return digest

    def verdicts(self) -> dict[str, str]:
        """Return by URL whether each peer's digest agrees, deviates, was not compared, or the peer is unreachable.

        If the digests differ and none has a majority, all count as deviating.
        """
        digests = {url: self.digest(url) for url in self.answers}
        counts = Counter(digest for digest in digests.values() if digest is not None)
        alike = len(counts) == 1
        right = next((digest for digest, count in counts.items() if alike or count * 2 > len(digests)), None)
        return {url: self._verdict(url, digest, right) for url, digest in digests.items()}

    def _verdict(self, url: str, digest: str | None, right: str | None) -> str:
        if isinstance(self.answers[url], errors.RegistryError):
            return _UNREACHABLE
        if digest is None:
            return _NOT_COMPARED
        return _AGREES if digest == right else _DEVIATES

    def integrity_errors(self) -> list[str]:
        """Return a line for each integrity error or corruption that a peer reports in its own data."""
        sentences = []
        for answer in self.answers.values():
            if not isinstance(answer, errors.RegistryError):
                known = answer["errors"]
                findings = (answer["scrub"] or {}).get("findings", [])
                new_findings = [sentence for sentence in findings if not any(sentence in error for error in known)]
                sentences += [f"{answer['name']}: {sentence}" for sentence in (*known, *new_findings)]
        return sentences

    @property
    def sound(self) -> bool:
        return not self.troubles and not self.integrity_errors() and set(self.verdicts().values()) == {_AGREES}


def _online(arguments: argparse.Namespace) -> int:
    async def verify(client: Client) -> Verification:
        troubles = await _scrub(client) if arguments.scrub else []
        result = await compare(client)
        result.troubles += troubles
        return result

    result = call_registry(arguments, verify)
    if arguments.json:
        print_json(_document(result))
    else:
        _show(result)
    advise_if_unreachable(arguments, result.answers)
    return DONE if result.sound else FAILED


async def compare(client: Client) -> Verification:
    """Poll the peers until all that respond have a digest at a common log index, for up to `_COMMON_INDEX_S`."""
    deadline = time.monotonic() + _COMMON_INDEX_S
    wanted = None
    before = None
    while True:
        answers = await client.each("GET", "digest", params={"index": wanted}, deadline_s=_REQUEST_TIMEOUT_S)
        reports = [answer for answer in answers.values() if not isinstance(answer, errors.RegistryError)]
        index = common_index(reports)
        if index is not None or not reports or time.monotonic() > deadline:
            return Verification(index, answers)
        top = max(answer["applied"] for answer in reports)
        progress = 0 if before is None else top - before
        wanted = top + _AHEAD * progress
        before = top
        await asyncio.sleep(_DIGEST_POLL_S)


def common_index(answers: list[dict[str, Any]]) -> int | None:
    """Return the highest log index at which all peers have a digest; None if there is none, or digest versions
    differ.
    """
    if not answers or len({answer["version"] for answer in answers}) > 1:
        return None
    shared = set.intersection(*({int(index) for index in answer["digests"]} for answer in answers))
    return max(shared, default=None)


async def _scrub(client: Client) -> list[str]:
    """Run a scrub on all peers and wait for it; return a message for each peer that did not complete it."""
    with bars(TextColumn("{task.completed:.0f}/{task.total:.0f} rows")) as progress:
        peers: dict[str, _PeerScrub] = {}

        def scrub_at(url: str) -> _PeerScrub:
            if url not in peers:  # a peer may join, or begin to respond, at any time
                peers[url] = _PeerScrub(url, progress)
            return peers[url]

        while not peers or not all(peer.over for peer in peers.values()):
            starting = not peers or any(peer.number is None and not peer.over for peer in peers.values())
            # A repeated request does not start a second scrub.
            answers = await client.each("POST", "scrub", deadline_s=_REQUEST_TIMEOUT_S) if starting else {}
            for url, answer in answers.items():
                scrub_at(url).begin(answer)
            for url, answer in (await client.each("GET", "digest", deadline_s=_REQUEST_TIMEOUT_S)).items():
                scrub_at(url).follow(answer)
            await asyncio.sleep(_SCRUB_POLL_S)
    return [peer.trouble for peer in peers.values() if peer.trouble is not None]


class _PeerScrub:
    """Tracks one peer's scrub, and shows its progress bar. `number` identifies the scrub, and is None until it
    starts.
    """

    def __init__(self, url: str, progress: Progress) -> None:
        self._url = url
        self._progress = progress
        self._bar = progress.add_task(url, total=1)
        self._heard_at = time.monotonic()
        self.number: int | None = None
        self.over = False
        self.trouble: str | None = None

    def begin(self, answer: Answer) -> None:
        if self.number is not None or self.over:
            return
        if not isinstance(answer, errors.RegistryError):
            self.number = answer["pass"]
            self._heard_at = time.monotonic()
        elif not isinstance(answer, errors.Indefinite | errors.Unavailable) or self._is_silent():
            self._end(f"{self._url} was not scrubbed: {answer.message}")

    def follow(self, answer: Answer) -> None:
        if isinstance(answer, errors.RegistryError):
            if not self.over and self._is_silent():
                self._end(f"{self._url} was not scrubbed: {answer.message}")
            return
        if self.number is not None:
            self._heard_at = time.monotonic()
        scrub = answer["scrub"]
        total = max(1, scrub["rows_total"])
        self._progress.update(self._bar, description=answer["name"], total=total, completed=scrub["rows"])
        if self.number is None or self.over:
            return
        if scrub["finished"] >= self.number and not answer["archive"]["scrubbing"]:
            self._progress.update(self._bar, completed=total)
            self._end(None)
        elif scrub["pass"] < self.number:
            self._end(f"{answer['name']} restarted during the scrub")

    def _is_silent(self) -> bool:
        """Return whether `_SCRUB_SILENCE_S` has passed without the peer starting its scrub or reporting on it."""
        return time.monotonic() - self._heard_at > _SCRUB_SILENCE_S

    def _end(self, trouble: str | None) -> None:
        self.over = True
        self.trouble = trouble


def _document(result: Verification) -> dict[str, Any]:
    verdicts = result.verdicts()
    peers = {}
    for url, answer in result.answers.items():
        fields = answer.to_wire() if isinstance(answer, errors.RegistryError) else answer
        peers[url] = {**fields, "verdict": verdicts[url], "digest": result.digest(url)}
    return {
        "sound": result.sound,
        "index": result.index,
        "troubles": [*result.troubles, *result.integrity_errors()],
        "peers": peers,
    }


def _show(result: Verification) -> None:
    verdicts = result.verdicts()
    title = "no digests to compare" if result.index is None else f"digests at index {result.index}"
    table = PlainTable(*_COLUMNS, title=title)
    for url, answer in result.answers.items():
        label = "unreachable" if verdicts[url] == _UNREACHABLE else verdicts[url]
        verdict = Cell(label, _STYLES[verdicts[url]])
        if isinstance(answer, errors.RegistryError):
            table.add_row(url, *[""] * (len(_COLUMNS) - 2), verdict)
            continue
        digest = (result.digest(url) or "")[:_DIGEST_SHOWN]
        table.add_row(answer["name"], answer["role"], str(answer["applied"]), digest, _scrub_state(answer), verdict)
    print_table(table)
    for line in [*result.troubles, *result.integrity_errors(), *_request_errors(result)]:
        print(line)
    if result.index is None and len(_request_errors(result)) < len(result.answers):
        print(f"the peers had no digest at a common log index within {_COMMON_INDEX_S:g} s: one may lag behind")


def _request_errors(result: Verification) -> list[str]:
    return [answer.message for answer in result.answers.values() if isinstance(answer, errors.RegistryError)]


def _scrub_state(answer: dict[str, Any]) -> str:
    scrub = answer["scrub"]
    if scrub is None or (not scrub["running"] and not scrub["finished"]):
        return "none yet"
    if scrub["running"] and not scrub["finished"]:
        return f"first: {100 * scrub['rows'] // max(1, scrub['rows_total'])} %"
    return f"{scrub['finished_age_s'] / 60:.0f} min ago"


# -- offline ------------------------------------------------------------------------------------------------------


def _offline(arguments: argparse.Namespace) -> int:
    # Imported late: `raftreg --help` loads this module, and should not load the state machine.
    from raftreg.offline.check import check

    directory: Path = arguments.offline
    data_dir = directory if (directory / "store").is_dir() else config.load(directory).data_dir
    with bar("reading rows") as progress:
        report = check(data_dir, progress)
    is_sound = not (report.findings or report.archive_missing or report.loss)
    if arguments.json:
        print_json({"sound": is_sound, **dataclasses.asdict(report)})
    else:
        print(
            f"peer {report.peer}: {report.log_entries} log entries, {report.rows} rows, applied {report.applied}, "
            f"digest {report.digest or 'unknown'}"
        )
        if report.migration:
            print(report.migration)
        for finding in report.findings:
            print(finding)
        for name in report.archive_missing:
            print(f"archive file {name} is missing or corrupt")
        if report.findings:
            print("the database is corrupt: move the directory away and run `raftreg rejoin`")
        elif report.loss:
            print(
                f"{report.loss}. Put the right file back if you have it. If not, start the peer: it gets those writes "
                "from the other voters, or says what to do"
            )
        elif report.archive_missing:
            print("the database is sound: start the peer, then run `raftreg verify --scrub` to fetch these files")
        else:
            print("sound")
    return DONE if is_sound else FAILED
