"""A signer's measurements of a Shared Base: held-out text, by language, and only if its policy has it for that use."""

import json
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from peers.data.formats.remarks import Remarks
from peers.models.initial_state import initial_state
from peers.tools.lineage.measures import find_held_out_files, score_held_out
from swarm.chain.run import Run
from swarm.charter.manifest import Nesterov, Reduce
from swarm.charter.model import Model
from swarm.errors import DataError, UsageError
from tests.processes.credentials import TINY_MODEL
from tests.simulation import make_charter
from tests.unit.peers.data.conversation_files import conversation_row, numbered_conversations, write_json_lines
from tests.unit.peers.tools.lineage.labelled_data import write_labelled_data


@pytest.fixture(scope="module")
def base() -> tuple[Run, np.ndarray]:
    """A run of a tiny byte model, and its initial weights."""
    charter = make_charter(3)
    config = json.dumps(TINY_MODEL)
    state0 = initial_state(config, 0, Nesterov(), Reduce(chunk_elements=4096))
    model = Model(
        config_json=config,
        parameters=state0.parameters,
        schema_digest=state0.schema_digest,
        state_digest=state0.state_digest,
    )
    return Run(replace(charter, model=model)), state0.base


def test_every_language_that_is_for_evaluation_alone_is_scored(base: tuple[Run, np.ndarray], tmp_path: Path) -> None:
    run, base_N = base
    data = write_labelled_data(
        tmp_path / "data",
        ("german", "open", "de", '"evaluation"'),
        ("french", "controlled", "fr", '"evaluation", "sovereign-build"'),
        ("trained", "open", "es", '"evaluation", "shared-base"'),
        ("secret", "private", "it", '"evaluation"'),
    )
    files, accounting = find_held_out_files(data, None)
    assert [each.path.name for each in accounting.left_out] == ["secret.txt", "trained.txt"]
    found = score_held_out(run, base_N, tmp_path, state=tmp_path, files=files, remarks=Remarks())
    assert [(each.name, each.unit) for each in found] == [
        ("held-out de", "bits per byte"),
        ("held-out fr", "bits per byte"),
    ]
    assert all(7 < each.value < 9 for each in found), "an untrained model knows nothing"
    assert score_held_out(run, base_N, tmp_path, state=tmp_path, files=files, remarks=Remarks()) == found


def test_scoring_without_held_out_text_or_model_is_refused(base: tuple[Run, np.ndarray], tmp_path: Path) -> None:
    _, base_N = base
    data = write_labelled_data(tmp_path / "data", ("trained", "open", "es", '"evaluation", "shared-base"'))
    with pytest.raises(UsageError, match="nothing to score on"):
        find_held_out_files(data, None)
    with pytest.raises(UsageError, match="bring the model themselves"):
        score_held_out(Run(make_charter(3)), base_N, tmp_path, state=tmp_path, files=(), remarks=Remarks())


def test_the_answers_of_conversations_are_scored_beside_text(base: tuple[Run, np.ndarray], tmp_path: Path) -> None:
    run, base_N = base
    run = Run(replace(run.charter, training=replace(run.charter.training, sequence_length=64)))
    data = write_labelled_data(tmp_path / "data", ("german", "open", "de", '"evaluation"'))
    write_json_lines(data / "german.jsonl", numbered_conversations(3))
    files, _ = find_held_out_files(data, None)
    found = score_held_out(run, base_N, tmp_path, state=tmp_path, files=files, remarks=Remarks())
    assert [each.name for each in found] == ["held-out de", "held-out answers de"]
    assert all(7 < each.value < 9 for each in found)
    write_json_lines(data / "german.jsonl", [conversation_row("?" * 200, "!")])
    with pytest.raises(DataError, match="has an answer within 64 tokens"):
        score_held_out(run, base_N, tmp_path, state=tmp_path, files=files, remarks=Remarks())
