"""A shared PC that keeps its vectors in files rests before it has written more than a month's share."""

from dataclasses import replace
from pathlib import Path

import pytest

from peers.machine import wear
from peers.machine.fit import PlannedPeer, hypothetical_peer
from peers.running.schedule import Schedule
from swarm import events
from tests.lab.sizes.cases import Case

RUN_7B = Case(like="Llama-2-7B", gpu_gb=0, memory_gb=0, memory_mode="lean").charter
ONE_ROUND = events.CaughtUp(from_round=1, to_round=2, replayed=True)


def make_pc(*, memory_gb: float = 64, is_shared: bool = True, anyway: bool = False) -> PlannedPeer:
    pc = hypothetical_peer(gpu_gb=16, memory_gb=memory_gb)
    return replace(pc, setup=replace(pc.setup, is_shared=is_shared), anyway=anyway)


def start_schedule(state: Path, pc: PlannedPeer) -> Schedule:
    schedule = Schedule(state, hours=None, show_idle=print, resume_command="")
    schedule.write_cap.plan(RUN_7B, pc)
    return schedule


def use_up_the_writes(state: Path) -> int:
    """Follow rounds until a shared PC rests, and return the bytes that they have written."""
    pc = make_pc()
    round_bytes = pc.needs(RUN_7B).round_written_bytes
    schedule = start_schedule(state, pc)
    written_bytes = 0
    while not schedule.reason_to_idle() and written_bytes < 2 * wear.MAX_MONTHLY_BYTES:
        schedule.write_cap.see(ONE_ROUND)
        written_bytes += round_bytes
    return written_bytes


def test_shared_pc_rests_within_the_cap_even_after_a_restart(tmp_path: Path) -> None:
    written_bytes = use_up_the_writes(tmp_path)

    assert 0.9 * wear.MAX_MONTHLY_BYTES < written_bytes <= wear.MAX_MONTHLY_BYTES
    assert "of disk writes are used up" in start_schedule(tmp_path, make_pc()).reason_to_idle()


@pytest.mark.parametrize("change", [{"memory_gb": 256}, {"is_shared": False}, {"anyway": True}], ids=str)
def test_more_memory_or_the_owners_choice_lifts_the_cap(tmp_path: Path, change: dict[str, object]) -> None:
    use_up_the_writes(tmp_path)

    assert not start_schedule(tmp_path, make_pc(**change)).reason_to_idle()
