"""Tests that the Shared Base which a member fine-tunes is verified back to the charter's signatures, or refused.

The source is a peer's state folder, here of two rounds, or an export in its subfolder `shared-base`. The weights of a
round are recomputed from a checkpoint and the means of later rounds, and compared with that round's signed record.
"""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from peers.data.digests import refuse_pickles, require_digest, weights_digest
from peers.tools.lineage.base import verify_base, write_base
from peers.tools.lineage.weights import is_base
from swarm.errors import LineageError, ModelError, StateError, UsageError
from tests.unit.peers.tools.build.inputs import CONTEXT_LENGTH, ROUNDS
from tests.unit.peers.tools.build.manifests import write_weights

NEWEST_ROUND = None


@pytest.fixture
def state_copy(state_folder: Path, tmp_path: Path) -> Path:
    """A state folder that may be changed."""
    return Path(shutil.copytree(state_folder, tmp_path / "state"))


@pytest.fixture
def export(state_copy: Path) -> Path:
    """The newest Shared Base, exported inside that folder."""
    folder = state_copy / "shared-base"
    write_base(verify_base(state_copy, NEWEST_ROUND), folder)
    return folder


def test_every_committed_round_can_be_a_base(state_folder: Path) -> None:
    bases = [verify_base(state_folder, number) for number in range(ROUNDS + 1)]

    assert [base.position.round for base in bases] == [0, 1, 2]
    distinct_weights = {base.base_N[:].tobytes() for base in bases}
    assert len(distinct_weights) == len(bases)
    assert verify_base(state_folder, NEWEST_ROUND).position == bases[-1].position


def test_a_base_is_written_as_a_model_folder_with_the_same_weights(state_folder: Path, tmp_path: Path) -> None:
    base = verify_base(state_folder, ROUNDS)
    folder = tmp_path / "base"

    digest = write_base(base, folder)

    assert digest == weights_digest(folder)
    assert is_base(folder, base.base_N)
    config = json.loads((folder / "config.json").read_text())
    assert config["max_position_embeddings"] == CONTEXT_LENGTH


def test_a_missing_folder_is_wrong_usage(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="does not exist"):
        verify_base(tmp_path / "none", NEWEST_ROUND)


def test_weights_without_records_are_refused(tmp_path: Path) -> None:
    weights = write_weights(tmp_path / "downloaded", value=1.0)

    with pytest.raises(StateError, match="is not verified: nothing there proves"):
        verify_base(weights, NEWEST_ROUND)


def test_a_round_after_the_last_record_is_refused(state_folder: Path) -> None:
    with pytest.raises(StateError, match=r"the records in .* end at round 2"):
        verify_base(state_folder, ROUNDS + 1)


def test_an_export_is_the_base_of_its_own_round_only(export: Path) -> None:
    assert verify_base(export, NEWEST_ROUND).position.round == ROUNDS
    with pytest.raises(ModelError, match="are not the Shared Base of round 1"):
        verify_base(export, round_number=1)


def test_an_export_with_slightly_changed_weights_is_refused(export: Path) -> None:
    tensors = load_file(export / "model.safetensors")
    tensors["model.norm.weight"] += np.float32(1e-7)
    save_file(tensors, export / "model.safetensors")

    with pytest.raises(ModelError, match="are not the Shared Base of round 2"):
        verify_base(export, NEWEST_ROUND)


def test_a_checkpoint_with_pickle_files_is_refused(export: Path) -> None:
    pickle_that_runs_a_command = b"cos\nsystem\n(S'true'\ntR."

    for name in ("pytorch_model.bin", "optimizer.PT", "model.pkl", "onnx/model.Bin"):
        path = export / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(pickle_that_runs_a_command)
        with pytest.raises(ModelError, match=r"is a pickle file, which can run code .* safetensors only"):
            verify_base(export, NEWEST_ROUND)
        with pytest.raises(ModelError, match="is a pickle file"):
            require_digest(export, weights_digest(export))
        path.unlink()

    refuse_pickles(export)  # Without those files, it raises nothing.


def test_a_tampered_record_invalidates_its_round_but_not_earlier_ones(state_copy: Path) -> None:
    second_record = state_copy / "records" / "000000002"
    data = bytearray(second_record.read_bytes())
    data[-1] ^= 1
    second_record.write_bytes(data)

    assert verify_base(state_copy, round_number=1).position.round == 1
    with pytest.raises(LineageError, match="round 2"):
        verify_base(state_copy, NEWEST_ROUND)


def test_a_round_without_its_record_is_refused(state_copy: Path) -> None:
    (state_copy / "records" / "000000001").unlink()
    (state_copy / "records" / "000000002").unlink()

    with pytest.raises(StateError, match="end at round 0"):
        verify_base(state_copy, round_number=1)


def test_a_round_without_means_or_checkpoint_cannot_be_built_on(state_copy: Path) -> None:
    shutil.rmtree(state_copy / "results")  # This folder holds the means.

    with pytest.raises(StateError, match=r"no checkpoint in .* leads to round 2"):
        verify_base(state_copy, NEWEST_ROUND)


def test_weights_are_checked_against_their_recorded_digest(tmp_path: Path) -> None:
    recorded = write_weights(tmp_path / "model", value=1.0)
    other = write_weights(tmp_path / "other", value=2.0)
    digest = weights_digest(recorded)

    require_digest(recorded, digest)
    with pytest.raises(ModelError, match="are not those on record"):
        require_digest(other, digest)


def test_a_folder_without_weights_has_no_digest(tmp_path: Path) -> None:
    write_weights(tmp_path / "subfolder", value=1.0)

    with pytest.raises(ModelError, match="holds no safetensors file"):
        weights_digest(tmp_path)
