"""Runs the background workers of one component in a test, and makes those of a whole process fail."""

import contextlib
import dataclasses

from raftreg.service.workers import Runner


@contextlib.asynccontextmanager
async def working(*workers):
    """Run workers during the block, which gets their runner. The test fails if one of them has an unexpected error."""
    errors = []
    async with Runner(is_fatal=lambda _error: True) as runner:
        runner.start({str(number): worker for number, worker in enumerate(workers)}, errors.append)
        yield runner
    assert not errors


class FailingOnce:
    """Makes the first step of each worker that is started from now on raise an unexpected error, at once.

    `runs` has the names of the workers whose real step has begun after that.
    """

    MESSAGE = "a bug in the step"

    def __init__(self, monkeypatch):
        self.runs = set()
        start = Runner.start

        def start_failing(runner, workers, *arguments):
            start(runner, {name: self._fail_once(name, worker) for name, worker in workers.items()}, *arguments)

        monkeypatch.setattr(Runner, "start", start_failing)

    def _fail_once(self, name, worker):
        has_failed = False

        async def step():
            nonlocal has_failed
            if not has_failed:
                has_failed = True
                raise ZeroDivisionError(self.MESSAGE)
            self.runs.add(name)
            return await worker.step()

        return dataclasses.replace(worker, step=step, waits_first=False)
