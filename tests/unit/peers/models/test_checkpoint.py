"""Which open-weights folders a run can adopt, and what the charter records about them."""

import json
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from peers.models.checkpoint import adopt
from peers.models.model import build, load_vector
from peers.models.reading import read_as
from swarm.charter.manifest import Nesterov, Reduce
from swarm.charter.model import Model
from swarm.errors import ModelError, UsageError
from tests.long import LONG
from tests.processes.commands import run_as_process

OUTER = Nesterov()
REDUCE = Reduce()


def test_checkpoint_becomes_the_initial_weights_exactly(checkpoint: Path) -> None:
    adopted = adopt(checkpoint, OUTER, REDUCE)
    model = build(adopted.config_json)
    load_vector(model, adopted.state.base)
    original = AutoModelForCausalLM.from_pretrained(checkpoint)
    words = torch.tensor([[1, 5, 9, 200]])
    with torch.no_grad():
        assert torch.equal(model(input_ids=words).logits, original(input_ids=words).logits)
    assert len(adopted.digest) == len(adopted.tokenizer_digest) == 64
    assert "transformers_version" not in json.loads(adopted.config_json)


def test_checkpoint_digest_depends_on_content_and_not_on_path(checkpoint: Path, copy: Path) -> None:
    first = adopt(checkpoint, OUTER, REDUCE)
    second = adopt(copy, OUTER, REDUCE)
    assert first.digest == second.digest
    assert first.state.state_digest == second.state.state_digest
    (copy / "README.md").write_text("what it is")
    assert adopt(copy, OUTER, REDUCE).digest == first.digest, "only what makes the model counts"
    shard = sorted(copy.glob("*.safetensors"))[0]
    tensors = load_file(shard)
    name = sorted(tensors)[0]
    save_file(tensors | {name: tensors[name] + 1}, shard, metadata={"format": "pt"})
    assert adopt(copy, OUTER, REDUCE).digest != first.digest


def drop_weights(folder: Path) -> None:
    for path in folder.glob("*.safetensors"):
        path.unlink()


def pickle_weights(folder: Path) -> None:
    drop_weights(folder)
    (folder / "pytorch_model.bin").write_bytes(b"\x80\x04.")


def cut_weights(folder: Path) -> None:
    shard = sorted(folder.glob("*.safetensors"))[0]
    shard.write_bytes(shard.read_bytes()[:-100])


def drop_a_weight(folder: Path) -> None:
    shard = sorted(folder.glob("*.safetensors"))[0]
    tensors = load_file(shard)
    del tensors[sorted(tensors)[0]]
    save_file(tensors, shard, metadata={"format": "pt"})


def poison(folder: Path) -> None:
    shard = sorted(folder.glob("*.safetensors"))[0]
    tensors = load_file(shard)
    name = sorted(tensors)[0]
    save_file(tensors | {name: torch.full_like(tensors[name], np.nan)}, shard, metadata={"format": "pt"})


def change_config(**fields: object) -> Callable[[Path], None]:
    def change(folder: Path) -> None:
        path = folder / "config.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | fields))

    return change


def drop_tokenizer(folder: Path) -> None:
    for path in folder.glob("tokenizer*"):
        path.unlink()


def drop_fast_tokenizer(folder: Path) -> None:
    (folder / "tokenizer.json").unlink()


def tear_config(folder: Path) -> None:
    (folder / "config.json").write_text('{"model_type": ')


def larger_tokenizer(folder: Path) -> None:
    path = folder / "tokenizer.json"
    content = json.loads(path.read_text())
    content["added_tokens"] += [{**content["added_tokens"][0], "id": 320 + n, "content": f"<{n}>"} for n in range(5)]
    path.write_text(json.dumps(content))


@pytest.mark.parametrize(
    ("spoil", "cause"),
    [
        (pickle_weights, "only pickled weights.*save_pretrained"),
        (cut_weights, "00003.safetensors is damaged.*get it again"),
        (lambda folder: (folder / "adapter_config.json").write_text("{}"), "merge it"),
        (lambda folder: (folder / "generation_config.json").write_text("{"), "mend it, or delete it"),
        (drop_weights, "no safetensors file"),
        (drop_a_weight, "not whole"),
        (poison, "a NaN or an infinity"),
        (tear_config, "is not JSON"),
        (change_config(model_type=None), "names no model_type"),
        (change_config(model_type="vit", vocab_size=None), r"no causal language model.*safetensors\.torch\.save_model"),
        (change_config(quantization_config={"quant_method": "hqq"}), r"cannot convert \(hqq\).*base_model"),
        (change_config(model_type="no-such-model"), "cannot load"),
        (change_config(quantization_config={"quant_method": "bitsandbytes"}), "quantised weights"),
        (change_config(hidden_size=48), "cannot load|not whole"),
        (drop_tokenizer, "not that of bytes"),
        (drop_fast_tokenizer, "no tokenizer.json"),
        (larger_tokenizer, "its tokenizer has 325 tokens"),
    ],
)
def test_incomplete_or_unsafe_checkpoint_is_refused(copy: Path, spoil: Callable[[Path], object], cause: str) -> None:
    spoil(copy)
    with pytest.raises(ModelError, match=cause):
        adopt(copy, OUTER, REDUCE)


def test_pickles_beside_safetensors_are_neither_read_nor_passed_on(checkpoint: Path, copy: Path) -> None:
    for name in ("pytorch_model.bin", "training_args.bin", "optimizer.pt", "rng_state.pth", "license.py"):
        (copy / name).write_bytes(b"no reader would take this")
    clean = adopt(checkpoint, OUTER, REDUCE)
    trainers = adopt(copy, OUTER, REDUCE)
    assert (trainers.digest, trainers.files) == (clean.digest, clean.files)


def test_code_of_a_checkpoint_never_runs(copy: Path, tmp_path: Path) -> None:
    (copy / "modeling_own.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w').close()")
    change_config(auto_map={"AutoModelForCausalLM": "modeling_own.Own"})(copy)
    assert "auto_map" not in json.loads(adopt(copy, OUTER, REDUCE).config_json)
    assert not (tmp_path / "ran").exists()


@LONG
def test_the_command_line_refuses_pickles_in_one_sentence(copy: Path, tmp_path: Path) -> None:
    pickle_weights(copy)
    key = "12D3KooWQ45M7d5X8ykr7wXdnTh1cnKZt9fQPA6kw3dknnoD2Rep"
    argv = ["--adopt", copy, "--open", "--name", "x", "--region", "eu=DE", "--founder", key, "--genesis", key]
    done = run_as_process("charter", "new", tmp_path / "run.toml", *argv, "--min-contributors", 1)
    assert done.returncode == 1
    assert done.stderr.startswith(f"tapestry: {copy} has only pickled weights")
    assert done.stderr.count("\n") == 1
    assert not list(tmp_path.glob("run*")), "nothing is left of the attempt"


def test_missing_folder_is_a_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="does not exist"):
        adopt(tmp_path / "nowhere", OUTER, REDUCE)


def test_a_peer_needs_the_tokenizer_that_the_charter_names(checkpoint: Path, copy: Path) -> None:
    adopted = adopt(checkpoint, OUTER, REDUCE)
    model = Model(
        config_json=adopted.config_json,
        parameters=adopted.state.parameters,
        schema_digest=adopted.state.schema_digest,
        state_digest=adopted.state.state_digest,
        checkpoint_digest=adopted.digest,
        tokenizer_digest=adopted.tokenizer_digest,
    )
    config = build(adopted.config_json).config
    reading = read_as(model, config, str(copy))
    assert reading.tokenizer is not None
    assert reading.tokenizer.size == 320
    assert reading.boundary == 0
    with pytest.raises(ModelError, match="give `join --adopt`"):
        read_as(model, config, "")
    larger_tokenizer(copy)
    with pytest.raises(ModelError, match="not the one this run began with"):
        read_as(model, config, str(copy))
