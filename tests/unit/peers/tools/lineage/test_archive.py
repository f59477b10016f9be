"""Tests `tapestry peer --archive`, which keeps all that is needed to replay a run from its start.

That is the checkpoint (*snapshot*) of round 0, and the *means* (averaged updates, stored as "results") of every round.
Other peers keep only the last two checkpoints and the means of recent rounds.
"""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from swarm.chain.run import KEPT_ROUNDS
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.session import open_store
from swarm.storage.store import DiskStore, result_rounds
from tests.command_line import tapestry
from tests.simulated.acceptance.gated_peer import dataset_table, write_data_folder

LAST_ROUND = KEPT_ROUNDS + 4


def configure_node(state: Path, address: str, *options: str) -> NodeConfig:
    """Return the configuration that `tapestry peer` gives its node, without starting any process."""
    data = write_data_folder(state.with_name("data"), dataset_table())
    peer_class = Mock(return_value=Mock(spec=["run", "exported"], exported=None, run=lambda: None))

    with pytest.MonkeyPatch.context() as patch:
        # This patch comes first, because it imports modules that need the real class `Peer`.
        patch.setattr("peers.running.run.stop_on_signals", lambda stop: None)
        patch.setattr("peers.running.supervisor.Peer", peer_class)
        tapestry("peer", "--join", address, "--data", data, "--state", state, *options)

    return peer_class.call_args_list[0].args[0]


async def save_all_rounds(config: NodeConfig) -> None:
    """Save checkpoints and means as a node with this configuration would."""
    store = open_store(config)
    weights = (np.zeros(3, np.float32),)
    record_digest = bytes(32)
    await store.save_snapshot(0, weights)
    for round_number in range(1, LAST_ROUND + 1):
        await store.save_snapshot(round_number, weights)
        await store.save_results(round_number, record_digest, [b"mean"])


def test_archive_keeps_all_means_and_the_initial_state(unreachable_address: str, tmp_path: Path) -> None:
    state = tmp_path / "state"

    asyncio.run(save_all_rounds(configure_node(state, unreachable_address, "--archive")))

    assert list(result_rounds(state)) == list(range(LAST_ROUND, 0, -1))
    assert list(DiskStore(state, read_only=True).snapshots()) == [LAST_ROUND, LAST_ROUND - 1, 0]


def test_an_ordinary_peer_keeps_only_recent_rounds(unreachable_address: str, tmp_path: Path) -> None:
    state = tmp_path / "state"

    asyncio.run(save_all_rounds(configure_node(state, unreachable_address)))

    assert len(result_rounds(state)) == KEPT_ROUNDS + 1
    assert list(DiskStore(state, read_only=True).snapshots()) == [LAST_ROUND, LAST_ROUND - 1]


def test_reading_a_running_peers_folder_changes_nothing_in_it(tmp_path: Path) -> None:
    (tmp_path / "records").mkdir()
    unfinished_record = tmp_path / "records" / "000000001.3.new"
    unfinished_record.write_bytes(b"its peer is writing this")

    store = DiskStore(tmp_path, read_only=True)

    assert store.load_snapshot(1) is None
    assert unfinished_record.exists()
    assert not (tmp_path / "results").exists()
