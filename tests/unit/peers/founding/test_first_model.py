"""The default model of a run whose founder does not choose one."""

import json

import msgspec
import pytest

from peers.founding.default_model import SHAPES, llama_config, usual_memory_gb, with_default_model
from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from peers.machine.fit import hypothetical_peer
from peers.models.initial_state import initial_state
from swarm.charter.countries import all_codes
from swarm.charter.manifest import MEASURED_DEADLINES, Charter
from swarm.charter.rules import UNNAMED_JURISDICTION, is_jurisdiction
from swarm.storage.placement import IN_MEMORY
from tests.unit.charter import samples


def _draft(words: int) -> Charter:
    charter = samples.charter()
    config = llama_config(SHAPES[-1], 1) | {"vocab_size": words, "bos_token_id": 3, "eos_token_id": 3}
    draft = msgspec.structs.replace(charter.model, config_json=json.dumps(config))
    return msgspec.structs.replace(charter, model=draft, deadlines=MEASURED_DEADLINES)


@pytest.mark.parametrize("words", [256, 8_192, 32_000])
@pytest.mark.parametrize(("gpu_gb", "least"), [(8, 4.5e8), (12, 1e9), (24, 1.6e9)])
def test_default_model_fills_the_gpu_of_a_gaming_pc(words: int, gpu_gb: int, least: float) -> None:
    charter = with_home_link_settings(with_default_model(_draft(words), RunOptions(gpu_gb=gpu_gb)), RunOptions())
    config = json.loads(charter.model.config_json)
    assert (config["vocab_size"], config["bos_token_id"]) == (words, 3)
    needed = hypothetical_peer(gpu_gb, usual_memory_gb(gpu_gb) * 5 / 8).needs(charter)
    assert needed.accelerator_bytes < gpu_gb * 1e9
    assert needed.parameters > least
    assert needed.memory_mode != "streamed"
    assert needed.placement == IN_MEMORY


def test_parameters_are_counted_as_transformers_makes_them() -> None:
    charter = samples.charter()
    shape = SHAPES[-1]
    state = initial_state(json.dumps(llama_config(shape, 64)), 0, charter.outer, charter.reduce)
    assert state.parameters == shape.parameters(256)


def test_the_world_has_249_countries() -> None:
    assert len({*all_codes()}) == 249
    assert all(map(is_jurisdiction, (*all_codes(), UNNAMED_JURISDICTION)))
    assert UNNAMED_JURISDICTION not in all_codes()
