"""Runs tempest's tests of the Images API, in its own environment: python tempest_driver.py [--but] WORD...

It runs the tests whose ID contains one of the words, or with `--but` those whose ID contains none. TEMPEST_CONFIG_DIR
has tempest.conf. Standard output has one line of JSON for each test that did not pass, {"id", "outcome", "reason"}, and
at the end the IDs of the others, {"passed": [...]}.
"""

import json
import os
import re
import sys
import sysconfig
import unittest
from collections.abc import Iterator
from typing import Any

PACKAGE = "tempest.api.image"


class Outcomes(unittest.TestResult):
    """Prints the outcome of each test at once. A failure in the preparation of a class is one of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.passed: list[str] = []
        self._answers = os.fdopen(os.dup(1), "w")
        # Output of tempest must not mix with the answers.
        os.dup2(2, 1)

    def say(self, answer: dict[str, Any]) -> None:
        print(json.dumps(answer), file=self._answers, flush=True)

    def addSuccess(self, test: Any) -> None:
        self.passed.append(test.id())

    def addSkip(self, test: Any, reason: str = "", details: Any = None) -> None:
        self.say({"id": test.id(), "outcome": "skipped", "reason": reason or text(details)})

    def addError(self, test: Any, err: Any = None, details: Any = None) -> None:
        reason = text(details) if details else self._exc_info_to_string(err, test)  # type: ignore[attr-defined]
        self.say({"id": test.id(), "outcome": "failed", "reason": reason})

    addFailure = addError


def text(details: Any) -> str:
    return "\n".join(f"{name}: {content.as_text()}" for name, content in (details or {}).items())


def every(suite: Any) -> Iterator[unittest.TestCase]:
    """The single tests of a suite."""
    if isinstance(suite, unittest.TestCase):
        yield suite
    else:
        for part in suite:
            yield from every(part)


def keep_to_loopback() -> None:
    """Some tests ask for imports from made-up hosts. They get a file that the test's own web server doesn't have."""
    from tempest.config import CONF
    from tempest.lib.common.rest_client import RestClient

    genuine = RestClient.request

    def request(self, method, url, extra_headers=False, headers=None, body=None, *more, **options):
        if isinstance(body, str):
            body = re.sub(r'https?://(?!127\.0\.0\.1:)[^"]+', f"{CONF.image.http_image}-missing", body)
        return genuine(self, method, url, extra_headers, headers, body, *more, **options)

    RestClient.request = request


def main(words: list[str]) -> None:
    keep_to_loopback()
    root = sysconfig.get_path("purelib")
    found = unittest.TestLoader().discover(os.path.join(root, *PACKAGE.split(".")), top_level_dir=root)
    others = words[:1] == ["--but"]
    chosen = [test for test in every(found) if any(word in test.id() for word in words) != others]
    outcomes = Outcomes()
    # A suite prepares each class once, also when its tests were collected singly.
    unittest.TestSuite(chosen).run(outcomes)
    outcomes.say({"passed": outcomes.passed})


if __name__ == "__main__":
    main(sys.argv[1:])
