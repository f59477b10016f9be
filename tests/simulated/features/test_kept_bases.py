"""Tests which bases a peer keeps for a withdrawal, on the chain and the store of a simulated peer that trains alone."""

from collections.abc import Collection
from pathlib import Path

import pytest

from swarm.errors import StateError
from swarm.storage import kept_bases
from swarm.storage.kept_bases import FOR_WITHDRAWAL, KEPT_BASES_NAME, KeptBases, read_kept_bases
from tests.charters import consortium_charter
from tests.simulated.steering import roll_back
from tests.simulated.swarm_helpers import id_of, in_virtual_time, round_context, start_swarm
from tests.simulation import Simulation

LARGE_DISK_BYTES = 10**12


async def start_peer(*, rounds: int) -> Simulation:
    return await start_swarm(consortium_charter(1, elements=600), until_round=rounds)


def open_bases(
    sim: Simulation, state: Path, version: str, *, free_bytes: int = LARGE_DISK_BYTES, withdrawn: Collection[str] = ()
) -> KeptBases:
    """Return the keeper of a peer that starts with this version of its data."""
    peer = sim.peers[0]
    return KeptBases(
        sim.run_info,
        id_of(0),
        peer.store,
        state,
        [version],
        lambda: free_bytes,
        peer.log_event,
        withdrawn_versions=withdrawn,
    )


async def keep_head(sim: Simulation, bases: KeptBases) -> int:
    """Update the bases before and after a round that counts the peer's data, and return the round before it."""
    head = round_context(sim, 0).head
    await bases.update(head)
    await sim.until_round(head.round + 1)
    await bases.update(round_context(sim, 0).head)
    return head.round


def restorable_rounds(state: Path) -> list[int]:
    return [base.round for base in read_kept_bases(state) if base.rounds]


@pytest.mark.parametrize("is_withdrawn", [True, False])
@in_virtual_time
async def test_later_base_displaces_an_earlier_one_unless_retraining_needs_that(
    is_withdrawn: bool, tmp_path: Path
) -> None:
    sim = await start_peer(rounds=6)
    before_letters = await keep_head(sim, open_bases(sim, tmp_path, "with letters"))
    await sim.until_round(18)

    room_for_one_bytes = 3 * sim.run_info.state_bytes
    withdrawn = ["with letters"] if is_withdrawn else []
    later_bases = open_bases(sim, tmp_path, "without letters", free_bytes=room_for_one_bytes, withdrawn=withdrawn)
    after_letters = await keep_head(sim, later_bases)

    assert restorable_rounds(tmp_path) == [before_letters if is_withdrawn else after_letters]
    await sim.finish()


@in_virtual_time
async def test_list_is_saved_once_the_disk_has_room_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*arguments: object, mode: int) -> None:
        raise StateError("the disk is full")

    sim = await start_peer(rounds=2)
    bases = open_bases(sim, tmp_path, "letters")
    with monkeypatch.context() as full_disk:
        full_disk.setattr(kept_bases, "write_file", refuse)
        kept_round = await keep_head(sim, bases)
    assert not (tmp_path / KEPT_BASES_NAME).exists()

    await bases.update(round_context(sim, 0).head)

    assert restorable_rounds(tmp_path) == [kept_round]
    await sim.finish()


@in_virtual_time
async def test_base_whose_checkpoint_is_gone_pins_nothing(tmp_path: Path) -> None:
    sim = await start_peer(rounds=2)
    bases = open_bases(sim, tmp_path, "letters")
    await keep_head(sim, bases)
    store = sim.peers[0].store

    store.set_aside_snapshot(store.pinned[FOR_WITHDRAWAL][0].start)
    await bases.update(round_context(sim, 0).head)

    assert store.pinned[FOR_WITHDRAWAL] == ()
    await sim.finish()


@in_virtual_time
async def test_base_is_dropped_after_a_rollback_to_it_that_the_peer_has_missed(tmp_path: Path) -> None:
    sim = await start_peer(rounds=2)
    kept_round = await keep_head(sim, open_bases(sim, tmp_path, "letters"))
    await roll_back(sim, kept_round)

    await keep_head(sim, open_bases(sim, tmp_path, "manuals"))

    assert [base.versions for base in read_kept_bases(tmp_path)] == [("manuals",)]
    await sim.finish()
