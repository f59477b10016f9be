"""A plain round must stay short enough to read: it runs code of a bounded number of files."""

import sys
from pathlib import Path
from types import FrameType

import swarm
from benchmarks.memory_network import run_virtual
from tests.simulation import Simulation, clocked, make_charter

MOST_FILES = 90
PEERS = 4
SETTLED_ROUND = 4
"""By this round every peer has joined and caught up."""


def test_a_fault_free_round_with_guards_runs_few_files() -> None:
    ran: set[str] = set()

    def note(frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            ran.add(frame.f_code.co_filename)

    async def main() -> None:
        sim = Simulation(clocked(make_charter(PEERS), is_guarded=True), seed=1, rounds=SETTLED_ROUND + 3)
        for number in range(PEERS):
            await sim.start(number)
        await sim.until_round(SETTLED_ROUND)
        before = sys.getprofile()
        sys.setprofile(note)
        try:
            await sim.until_round(SETTLED_ROUND + 1)
        finally:
            sys.setprofile(before)
        await sim.until_round(SETTLED_ROUND + 3)

    run_virtual(main())
    root = Path(swarm.__file__).parent
    files = sorted(Path(name).relative_to(root).as_posix() for name in ran if Path(name).is_relative_to(root))
    assert {"round/round.py", "reduce/guarded_sum.py", "sovereignty/gate.py"} <= {*files}
    assert len(files) <= MOST_FILES, f"{len(files)} files: {' '.join(files)}"
