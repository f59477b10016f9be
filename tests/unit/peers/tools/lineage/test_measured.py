"""Tests the scores that `tapestry lineage sign --data` adds to the signed statement about a Shared Base.

The model is scored in each language of the signer's held-out text. The data policy must allow that text for evaluation,
and neither call it private nor allow training the Shared Base on it.
"""

import json
from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from peers.documents.remarks import Remarks
from peers.models.initial_state import InitialState, initial_state
from peers.provenance.statement import Measure
from peers.tools.lineage.measures import find_held_out_files, score_held_out
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, Nesterov, Reduce
from swarm.charter.model import Model
from swarm.errors import DataError, UsageError
from tests.legacy_charters import legacy_charter
from tests.processes.credentials import TINY_MODEL
from tests.unit.peers.data.conversation_files import conversation_row, numbered_conversations, write_json_lines
from tests.unit.peers.tools.lineage.labelled_data import DataSet, write_labelled_data

GERMAN = DataSet("german", label="open", language="de", uses=("evaluation",))
ALSO_TRAINED_ON = DataSet("trained", label="open", language="es", uses=("evaluation", "shared-base"))
MODEL_CONFIG = json.dumps(TINY_MODEL)


@pytest.fixture(scope="module")
def untrained() -> InitialState:
    """The initial weights of a tiny model whose tokens are bytes."""
    seed = 0
    return initial_state(MODEL_CONFIG, seed, Nesterov(), Reduce(chunk_elements=4096))


@pytest.fixture(scope="module")
def charter(untrained: InitialState) -> Charter:
    model = Model(
        config_json=MODEL_CONFIG,
        parameters=untrained.parameters,
        schema_digest=untrained.schema_digest,
        state_digest=untrained.state_digest,
    )
    return replace(legacy_charter(3), model=model)


def score(charter: Charter, untrained: InitialState, data: Path) -> Sequence[Measure]:
    files, _ = find_held_out_files(data, None)
    return score_held_out(Run(charter), untrained.base, data.parent, state=data.parent, files=files, remarks=Remarks())


def assert_scores_are_those_of_guessing(measures: Sequence[Measure]) -> None:
    for measure in measures:
        assert measure.unit == "bits per byte"
        assert 7 < measure.value < 9, "an untrained model needs about 8 bits for a byte"


def test_every_language_that_is_for_evaluation_alone_is_scored(
    charter: Charter, untrained: InitialState, tmp_path: Path
) -> None:
    french = DataSet("french", label="controlled", language="fr", uses=("evaluation", "sovereign-build"))
    private = DataSet("secret", label="private", language="it", uses=("evaluation",))
    data = write_labelled_data(tmp_path / "data", GERMAN, french, ALSO_TRAINED_ON, private)

    _, accounting = find_held_out_files(data, None)
    measures = score(charter, untrained, data)

    assert [file.path.name for file in accounting.left_out] == ["secret.txt", "trained.txt"]
    assert [measure.name for measure in measures] == ["held-out de", "held-out fr"]
    assert_scores_are_those_of_guessing(measures)
    assert score(charter, untrained, data) == measures, "scores are reproducible"


def test_scoring_without_held_out_text_is_refused(tmp_path: Path) -> None:
    data = write_labelled_data(tmp_path / "data", ALSO_TRAINED_ON)

    with pytest.raises(UsageError, match="nothing to score on"):
        find_held_out_files(data, None)


def test_scoring_is_refused_if_the_charter_does_not_describe_the_model(untrained: InitialState, tmp_path: Path) -> None:
    run_without_config = Run(legacy_charter(3))

    with pytest.raises(UsageError, match="bring the model themselves"):
        score_held_out(run_without_config, untrained.base, tmp_path, state=tmp_path, files=(), remarks=Remarks())


def test_the_answers_of_conversations_are_scored_beside_text(
    charter: Charter, untrained: InitialState, tmp_path: Path
) -> None:
    charter = replace(charter, training=replace(charter.training, sequence_length=64))
    data = write_labelled_data(tmp_path / "data", GERMAN)
    write_json_lines(data / "german.jsonl", numbered_conversations(3))

    measures = score(charter, untrained, data)

    assert [measure.name for measure in measures] == ["held-out de", "held-out answers de"]
    assert_scores_are_those_of_guessing(measures)

    # A question that fills the whole sequence leaves nothing to score.
    write_json_lines(data / "german.jsonl", [conversation_row("?" * 200, "!")])
    with pytest.raises(DataError, match="has an answer within 64 tokens"):
        score(charter, untrained, data)
