"""Tests the model that a run gets if its founder chooses none: the largest that a gaming PC can train."""

import json
from pathlib import Path

import msgspec
import pytest
from tokenizers import Tokenizer
from transformers import AutoTokenizer

from peers.founding.default_model import SHAPES, usual_memory_gb, with_default_model
from peers.founding.families import choose_preset
from peers.founding.gradients import draft_options
from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from peers.machine.comparison import Fit
from peers.machine.fit import hypothetical_peer
from peers.models.initial_state import initial_state
from peers.models.model import build
from swarm.charter.countries import all_codes
from swarm.charter.manifest import MEASURED_DEADLINES, Charter
from swarm.charter.rules import UNNAMED_JURISDICTION, is_jurisdiction
from swarm.storage.placement import IN_MEMORY
from tests.unit.charter import samples
from tests.unit.peers.data.packing import write_tokenizer

SMALLEST_SHAPE = SHAPES[-1]
END_TOKEN_ID = 3
FREE_MEMORY_SHARE = 5 / 8
"""`found` expects that this much of a PC's main memory is available for training."""


def make_draft(vocabulary_size: int) -> Charter:
    """Return an unfinished charter whose tokenizer is already known."""
    config = SMALLEST_SHAPE.config(sequence_length=1)
    config |= {"vocab_size": vocabulary_size, "bos_token_id": END_TOKEN_ID, "eos_token_id": END_TOKEN_ID}
    charter = samples.charter()
    model = msgspec.structs.replace(charter.model, config_json=json.dumps(config))
    return msgspec.structs.replace(charter, model=model, deadlines=MEASURED_DEADLINES)


@pytest.mark.parametrize("vocabulary_size", [256, 8_192, 32_000])
@pytest.mark.parametrize(("gpu_gb", "min_parameters"), [(8, 4.5e8), (12, 1e9), (24, 1.6e9)])
def test_default_model_fills_the_gpu_of_a_gaming_pc(vocabulary_size: int, gpu_gb: int, min_parameters: float) -> None:
    draft = with_default_model(make_draft(vocabulary_size), RunOptions(gpu_gb=gpu_gb))
    charter = with_home_link_settings(draft, RunOptions())

    config = json.loads(charter.model.config_json)
    assert config["vocab_size"] == vocabulary_size
    assert config["bos_token_id"] == END_TOKEN_ID

    pc = hypothetical_peer(gpu_gb, memory_gb=usual_memory_gb(gpu_gb) * FREE_MEMORY_SHARE)
    needs = pc.needs(charter)
    assert needs.parameters > min_parameters
    assert needs.accelerator_bytes < gpu_gb * 1e9
    # The PC needs neither the slowest way of saving GPU memory, nor its disk for the node's vectors.
    assert needs.memory_mode != "streamed"
    assert needs.placement == IN_MEMORY


@pytest.mark.parametrize("gpu_gb", [8, 12, 24])
def test_default_model_of_a_run_that_averages_gradients_fits_in_float32(gpu_gb: int) -> None:
    options = RunOptions(mode="gradient", gpu_gb=gpu_gb)

    draft = with_default_model(make_draft(32_000), draft_options(options))
    charter = choose_preset(options).complete(draft, draft_options(options))

    assert hypothetical_peer(gpu_gb, usual_memory_gb(gpu_gb)).fit(charter) is Fit.GOOD


def test_parameters_are_counted_as_transformers_makes_them() -> None:
    charter = samples.charter()
    config_json = json.dumps(SMALLEST_SHAPE.config(sequence_length=64))
    seed = 0

    state = initial_state(config_json, seed, charter.outer, charter.reduce)

    assert state.parameters == SMALLEST_SHAPE.parameters(vocabulary=256)


def test_a_tokenizer_that_names_no_class_keeps_its_own_rules(tmp_path: Path) -> None:
    folder = write_tokenizer("lower", tmp_path)
    build(json.dumps(SMALLEST_SHAPE.config(sequence_length=64))).config.save_pretrained(folder)

    loaded = AutoTokenizer.from_pretrained(folder)

    assert loaded.encode("Two Words") == Tokenizer.from_file(str(folder / "tokenizer.json")).encode("Two Words").ids


def test_all_249_iso_country_codes_and_the_code_for_no_country_are_jurisdictions() -> None:
    assert len(set(all_codes())) == 249
    assert all(is_jurisdiction(code) for code in all_codes())
    assert is_jurisdiction(UNNAMED_JURISDICTION)
    assert UNNAMED_JURISDICTION not in all_codes()
