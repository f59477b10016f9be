"""Tests of faults that strike while a worker thread is processing a sum."""

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm.reduce.owner import Owner
from tests.simulated.chaos.late_threads import late_threads
from tests.simulated.chaos.regions import WHERE
from tests.simulation import Simulation, make_charter


def test_fallback_owner_computes_the_result_from_the_sum_it_was_closing(monkeypatch: pytest.MonkeyPatch) -> None:
    pass_up = Owner._pass_up
    struck = list[tuple[Owner, int]]()

    def lose_the_owners_above(self: Owner, chunk: int) -> None:
        """Acts like the event loop when the lanes to the other region break."""
        attempt = self._attempt
        if not struck and attempt.roster.round == 2:
            struck.append((self, chunk))
            for participant in attempt.plan.root.indices - attempt.plan.neighbours(attempt.index):
                attempt.failed.add(participant)
                self.lose(participant)
        pass_up(self, chunk)

    async def main() -> None:
        charter = make_charter(len(WHERE), chunk_elements=150)
        sim = Simulation(
            msgspec.structs.replace(charter, reduce=msgspec.structs.replace(charter.reduce, levels=2)), rounds=3
        )
        for number, code in enumerate(WHERE):
            await sim.start(number, jurisdiction=code)
        await sim.until_round(3, within_s=300)
        await sim.finish()
        sim.check()

    conclude = Owner._compute_result
    concluded = list[tuple[Owner, int]]()
    monkeypatch.setattr(Owner, "_pass_up", lose_the_owners_above)
    monkeypatch.setattr(Owner, "_compute_result", lambda *given: (concluded.append(given), conclude(*given)))
    with memoised(), late_threads(0, most_s=0.001):
        run_virtual(main())
    assert concluded.count(struck[0]) == 1
