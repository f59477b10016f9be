"""Founding and export never hold a whole model in memory, yet give the same bits as `transformers`."""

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

from peers.models import model, progress, shard_writer
from peers.models.checkpoint import adopt
from peers.models.initial_state import IN_MEMORY, allocate_base_for, initial_state, initial_state_digest
from peers.models.initial_state_file import create_initial_state_file
from peers.models.model import build
from peers.models.outline import Outline, weightless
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
BYTES = {"vocab_size": 256, "bos_token_id": None, "eos_token_id": None, "pad_token_id": None}
LARGE = json.dumps(
    {"model_type": "llama", "vocab_size": 256, "hidden_size": 512, "intermediate_size": 2048}
    | {"num_hidden_layers": 10, "num_attention_heads": 8}
)
"""42 M parameters, in tensors of at most 1 M."""


def config_of(kind: str, **changes: Any) -> str:
    return AutoConfig.for_model(kind, **TINY_CONFIGS[kind] | changes).to_json_string()


def model_of(config_json: str) -> Model:
    return Model(config_json=config_json, parameters=1, schema_digest="", state_digest="")


@pytest.mark.parametrize("kind", TINY_CONFIGS)
def test_seeded_weights_and_exported_bytes_match_transformers(kind: str, tmp_path: Path) -> None:
    config = config_of(kind)
    whole: Any = build(config, 3)
    base_N = initial_state(config, 3, OUTER, REDUCE).base
    assert np.array_equal(base_N, flatten_parameters(whole))
    whole.save_pretrained(tmp_path / "theirs")
    save_model(model_of(config), base_N, None, tmp_path / "ours")
    for name in ("model.safetensors", "generation_config.json"):
        assert (tmp_path / "ours" / name).read_bytes() == (tmp_path / "theirs" / name).read_bytes()


def test_shards_with_stacked_experts_are_loaded_adopted_and_verified(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shard_writer, "SHARD_BYTES", 20_000)
    config = config_of("mixtral", **BYTES)
    made = initial_state(config, 0, OUTER, REDUCE)
    save_model(model_of(config), made.base, None, tmp_path)
    assert len(list(tmp_path.glob("model-*.safetensors"))) > 4
    assert np.array_equal(flatten_parameters(load_model(tmp_path)), made.base)
    assert adopt(tmp_path, OUTER, REDUCE).state.state_digest == made.state_digest
    assert is_base(tmp_path, made.base)
    made.base[made.base.size // 2] += 1
    assert not is_base(tmp_path, made.base)


def test_interrupted_export_leaves_no_loadable_weights(tmp_path: Path) -> None:
    config = config_of("llama", tie_word_embeddings=False)
    base_N = initial_state(config, 0, OUTER, REDUCE).base
    reads = iter(range(10))
    save_model(model_of(config), base_N, None, tmp_path)

    def stop(text: str = "") -> None:
        if next(reads, None) is None:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        save_model(model_of(config), Watched(base_N, stop), None, tmp_path)
    with pytest.raises(ModelError, match="damaged"):
        load_model(tmp_path)


def test_a_head_that_should_be_tied_and_is_not_is_neither_adopted_nor_verified(tmp_path: Path) -> None:
    config = config_of("llama", **BYTES)
    file = tmp_path / "model.safetensors"
    made = initial_state(config, 0, OUTER, REDUCE)
    save_model(model_of(config), made.base, None, tmp_path)
    tensors = {name: each.clone() for name, each in load_file(file).items()}
    embedding = tensors["model.embed_tokens.weight"]
    save_file(tensors | {"lm_head.weight": embedding.clone()}, file)
    assert is_base(tmp_path, made.base)
    assert adopt(tmp_path, OUTER, REDUCE).state.state_digest == made.state_digest
    save_file(tensors | {"lm_head.weight": torch.zeros_like(embedding)}, file)
    assert not is_base(tmp_path, made.base)
    with pytest.raises(ModelError, match=r"does not give its weights' shapes .*lm_head"):
        adopt(tmp_path, OUTER, REDUCE)


def test_weights_that_a_model_replaces_or_swaps_reach_the_right_offset() -> None:
    def make() -> torch.nn.Module:
        torch.manual_seed(0)
        made: Any = torch.nn.Sequential(*(torch.nn.Linear(3, 3) for _ in range(3)))
        made[0].weight.data = made[0].weight.data * 2
        made[1], made[2] = made[2], made[1]
        made[0].bias.data, made[1].bias.data = made[1].bias.data, made[0].bias.data
        return made

    outline = Outline(weightless()(make))
    base_N, take = allocate_base_for(outline.parameters, IN_MEMORY, progress.report_nothing)
    outline.fill(make, take)
    assert np.array_equal(base_N, flatten_parameters(make()))


def test_full_disk_is_reported_before_any_weight_is_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(free=10**8)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with (
        pytest.raises(StateError, match=r"needs 169 MB of disk space.*make room"),
        create_initial_state_file(tmp_path / "s") as file,
    ):
        initial_state(LARGE, 0, OUTER, REDUCE, file.allocate_base)
    assert not any(tmp_path.iterdir())


class Watch:
    """Measures the growth of this process's anonymous memory whenever progress is reported or a base is read."""

    def __init__(self) -> None:
        self._before = self._now()
        self.peak_bytes = 0
        self.looks = 0

    def __call__(self, text: str = "") -> None:
        self.peak_bytes, self.looks = max(self.peak_bytes, self._now() - self._before), self.looks + 1

    @staticmethod
    def _now() -> int:
        return 1024 * int(re.findall(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())[0])


class Watched:
    def __init__(self, base_N: Readable, watch: Callable[[], None]) -> None:
        self._base_N = base_N
        self._watch = watch
        self.size = base_N.size

    def __getitem__(self, part: slice, /) -> Vector:
        self._watch()
        values_n = self._base_N[part]
        assert values_n.size <= model.PIECE_ELEMENTS
        return values_n


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="reads Linux's count of anonymous memory")
@LONG
def test_founding_export_adoption_and_verification_use_a_fraction_of_the_models_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "_QUICK_ELEMENTS", 0)
    save_model(model_of(small := config_of("llama")), initial_state(small, 0, OUTER, REDUCE).base, None, tmp_path / "m")
    watch = Watch()  # after the imports of those calls
    with create_initial_state_file(tmp_path / "state0") as file:
        made = initial_state(LARGE, 0, OUTER, REDUCE, file.allocate_base, watch)
        file.finish({})
    base_N = Watched(made.base, watch)
    save_model(model_of(LARGE), base_N, None, tmp_path / "m", "bfloat16")
    assert is_base(tmp_path / "m", base_N)
    with create_initial_state_file(tmp_path / "adopted") as file:
        adopted = adopt(tmp_path / "m", OUTER, REDUCE, None, file.allocate_base, watch)
    assert watch.looks > 400
    assert watch.peak_bytes < 4 * made.parameters / 3
    assert is_base(tmp_path / "m", adopted.state.base)
    written_N = read_initial_weights(tmp_path / "state0")
    assert written_N is not None
    assert initial_state_digest(written_N, OUTER, REDUCE) == made.state_digest
