"""The fixture that runs a scenario."""

from collections.abc import Awaitable, Callable, Iterator

import pytest

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from tests.simulated.faulty.scenario import Play, Scenario


@pytest.fixture
def play(monkeypatch: pytest.MonkeyPatch) -> Iterator[Play]:
    async def run_story(kind: str, story: Callable[[Scenario], Awaitable[None]]) -> None:
        scenario = Scenario(kind, monkeypatch)
        try:
            await scenario.start()
            await story(scenario)
        finally:
            await scenario.sim.finish()

    with memoised():
        yield lambda kind, story: run_virtual(run_story(kind, story))
