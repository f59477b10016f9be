"""Founding and export never hold a whole model in memory, yet give the same bits as `transformers`.

They work on one tensor at a time, moving it into or out of the Shared Base, the flat vector `base_N` of all weights.
`is_base` verifies that an exported folder holds exactly that vector.
"""

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig

from peers.models import progress, shard_writer
from peers.models.checkpoint import adopt
from peers.models.initial_state import IN_MEMORY, allocate_base_for, initial_state, initial_state_digest
from peers.models.initial_state_file import create_initial_state_file
from peers.models.model import PIECE_ELEMENTS, build, load_vector
from peers.models.outline import Outline, fill_with_zeros, weightless
from peers.models.weights import flatten_parameters, load_model, save_model
from peers.tools.lineage.weights import is_base
from swarm.charter.manifest import Nesterov, Reduce
from swarm.charter.model import Model
from swarm.errors import ModelError, StateError
from swarm.storage.resume import read_initial_weights
from swarm.vector.grid import Readable, Vector
from tests.long import LONG
from tests.unit.peers.models.architectures import TINY_CONFIGS

OUTER = Nesterov()
REDUCE = Reduce()
BYTE_TOKENS = {"vocab_size": 256, "bos_token_id": None, "eos_token_id": None, "pad_token_id": None}
"""A model that reads bytes can be adopted without a tokenizer."""
LARGE_CONFIG = json.dumps(
    {
        "model_type": "llama",
        "vocab_size": 256,
        "hidden_size": 512,
        "intermediate_size": 2048,
        "num_hidden_layers": 10,
        "num_attention_heads": 8,
    }
)
"""A model of 42 M parameters (169 MB), in tensors of at most 1 M."""


def tiny_config(model_type: str, **changes: Any) -> str:
    return AutoConfig.for_model(model_type, **TINY_CONFIGS[model_type] | changes).to_json_string()


def make_initial_state(config_json: str, seed: int = 0, **options: Any) -> Any:
    return initial_state(config_json, seed, OUTER, REDUCE, **options)


def export(config_json: str, base_N: Readable, folder: Path, **options: Any) -> None:
    model = Model(config_json=config_json, parameters=1, schema_digest="", state_digest="")
    save_model(model, base_N, files=None, folder=folder, **options)


class ObservedBase:
    """A base that calls `on_read` before each read, and asserts that only a small piece is read at once."""

    def __init__(self, base_N: Readable, on_read: Callable[[], None]) -> None:
        self._base_N = base_N
        self._on_read = on_read
        self.size = base_N.size

    def __getitem__(self, piece: slice, /) -> Vector:
        self._on_read()
        values_n = self._base_N[piece]
        assert values_n.size <= PIECE_ELEMENTS
        return values_n


@pytest.mark.parametrize("model_type", TINY_CONFIGS)
def test_seeded_weights_and_exported_bytes_match_transformers(model_type: str, tmp_path: Path) -> None:
    config = tiny_config(model_type)
    whole_model: Any = build(config, seed=3)
    whole_model.save_pretrained(tmp_path / "expected")

    base_N = make_initial_state(config, seed=3).base
    export(config, base_N, tmp_path / "actual")

    assert np.array_equal(base_N, flatten_parameters(whole_model))
    for name in ("model.safetensors", "generation_config.json"):
        assert (tmp_path / "actual" / name).read_bytes() == (tmp_path / "expected" / name).read_bytes()


def test_shards_with_stacked_experts_are_loaded_adopted_and_verified(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shard_writer, "SHARD_BYTES", 20_000)
    config = tiny_config("mixtral", **BYTE_TOKENS)
    state = make_initial_state(config)

    export(config, state.base, tmp_path)

    assert len(list(tmp_path.glob("model-*.safetensors"))) > 4
    assert np.array_equal(flatten_parameters(load_model(tmp_path)), state.base)
    assert adopt(tmp_path, OUTER, REDUCE).state.state_digest == state.state_digest
    assert is_base(tmp_path, state.base)

    state.base[state.base.size // 2] += 1
    assert not is_base(tmp_path, state.base)


def test_interrupted_export_leaves_no_loadable_weights(tmp_path: Path) -> None:
    """This holds even if it overwrites an earlier export, with which it could otherwise be mixed."""
    config = tiny_config("llama", tie_word_embeddings=False)
    base_N = make_initial_state(config).base
    export(config, base_N, tmp_path)
    reads = 0

    def interrupt_after_ten_reads() -> None:
        nonlocal reads
        reads += 1
        if reads > 10:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        export(config, ObservedBase(base_N, interrupt_after_ten_reads), tmp_path)

    with pytest.raises(ModelError, match="damaged"):
        load_model(tmp_path)


def test_a_head_that_should_be_tied_and_is_not_is_neither_adopted_nor_verified(tmp_path: Path) -> None:
    config = tiny_config("llama", **BYTE_TOKENS)
    state = make_initial_state(config)
    export(config, state.base, tmp_path)
    path = tmp_path / "model.safetensors"
    tensors = {name: tensor.clone() for name, tensor in load_file(path).items()}
    embedding = tensors["model.embed_tokens.weight"]

    # A file may store the tied head a second time.
    save_file(tensors | {"lm_head.weight": embedding.clone()}, path)
    assert is_base(tmp_path, state.base)
    assert adopt(tmp_path, OUTER, REDUCE).state.state_digest == state.state_digest

    # It may not store a different one.
    save_file(tensors | {"lm_head.weight": torch.zeros_like(embedding)}, path)
    assert not is_base(tmp_path, state.base)
    with pytest.raises(ModelError, match=r"does not give its weights' shapes .*lm_head"):
        adopt(tmp_path, OUTER, REDUCE)


def test_weights_that_a_model_replaces_or_swaps_reach_the_right_offset() -> None:
    """An `Outline` learns the model's layout without weights, and then builds it with its tensors inside the base."""

    def build_awkward_model() -> torch.nn.Module:
        torch.manual_seed(0)
        layers: Any = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 3), torch.nn.Linear(3, 3))
        layers[0].weight.data = layers[0].weight.data * 2
        layers[1], layers[2] = layers[2], layers[1]
        layers[0].bias.data, layers[1].bias.data = layers[1].bias.data, layers[0].bias.data
        return layers

    build_without_weights = weightless()(build_awkward_model)
    outline = Outline(build_without_weights)
    base_N, move_into_base = allocate_base_for(outline.parameters, IN_MEMORY, progress.report_nothing)

    outline.fill(build_awkward_model, move_into_base)

    assert np.array_equal(base_N, flatten_parameters(build_awkward_model()))


def test_full_disk_is_reported_before_any_weight_is_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(free=100 * 10**6)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)

    with (
        pytest.raises(StateError, match=r"needs 169 MB of disk space.*make room"),
        create_initial_state_file(tmp_path / "initial") as file,
    ):
        make_initial_state(LARGE_CONFIG, allocate=file.allocate_base)

    assert not any(tmp_path.iterdir())


def anonymous_memory_bytes() -> int:
    """Return this process's memory, without mapped files, which the system can evict."""
    (kibibytes,) = re.findall(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())
    return 1024 * int(kibibytes)


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="reads Linux's count of anonymous memory")
@LONG
def test_founding_export_adoption_and_verification_use_a_fraction_of_the_models_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "_QUICK_ELEMENTS", 0)  # so that even this model reports its progress
    folder = tmp_path / "export"
    # A tiny model goes first, so that the imports which it causes do not count.
    export(tiny_config("llama"), make_initial_state(tiny_config("llama")).base, folder)
    bytes_before = anonymous_memory_bytes()
    growth_samples: list[int] = []

    def sample_memory(progress_text: str = "") -> None:
        growth_samples.append(anonymous_memory_bytes() - bytes_before)

    # Found, export, verify and adopt, with a sample at each report of progress and each read of the base.
    with create_initial_state_file(tmp_path / "founded") as file:
        state = make_initial_state(LARGE_CONFIG, allocate=file.allocate_base, notify=sample_memory)
        file.finish({})
    base_N = ObservedBase(state.base, on_read=sample_memory)
    export(LARGE_CONFIG, base_N, folder, dtype="bfloat16")
    assert is_base(folder, base_N)
    with create_initial_state_file(tmp_path / "adopted") as file:
        adopted = adopt(folder, OUTER, REDUCE, allocate=file.allocate_base, notify=sample_memory)

    model_bytes = 4 * state.parameters
    assert len(growth_samples) > 400
    assert max(growth_samples) < model_bytes / 3

    # The results are right, too.
    assert is_base(folder, adopted.state.base)
    stored_N = read_initial_weights(tmp_path / "founded")
    assert stored_N is not None
    assert initial_state_digest(stored_N, OUTER, REDUCE) == state.state_digest


@pytest.mark.parametrize("model_type", TINY_CONFIGS)
def test_a_model_that_skips_its_random_weights_computes_the_same_with_a_base(model_type: str) -> None:
    expected = build(tiny_config(model_type)).eval()
    with weightless():
        model = build(tiny_config(model_type)).eval()

    fill_with_zeros(model)
    load_vector(model, flatten_parameters(expected))

    tokens_BL = torch.arange(8)[None]
    assert torch.equal(model(tokens_BL).logits, expected(tokens_BL).logits)
