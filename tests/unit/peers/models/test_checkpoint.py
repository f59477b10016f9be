"""Which checkpoint folders a run can *adopt* as its initial weights, and what the charter records about them.

The fixture `checkpoint` is a small Llama with its own tokenizer, and `checkpoint_copy` is a copy that may be damaged.
"""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from peers.models.checkpoint import Checkpoint, adopt
from peers.models.model import build, load_vector
from peers.models.reading import read_as
from swarm.charter.manifest import Nesterov, Reduce
from swarm.charter.model import Model
from swarm.errors import ModelError, UsageError
from tests.long import LONG
from tests.processes.commands import run_as_process
from tests.unit.peers.models.checkpoints import VOCABULARY

SHA256_HEX_DIGITS = 64


def adopt_folder(folder: Path) -> Checkpoint:
    return adopt(folder, Nesterov(), Reduce())


def first_weights_file(folder: Path) -> Path:
    return min(folder.glob("*.safetensors"))


def change_one_tensor(folder: Path, change: Callable[[torch.Tensor], torch.Tensor]) -> None:
    path = first_weights_file(folder)
    tensors = load_file(path)
    name = min(tensors)
    save_file(tensors | {name: change(tensors[name])}, path, metadata={"format": "pt"})


def test_checkpoint_becomes_the_initial_weights_exactly(checkpoint: Path) -> None:
    original = AutoModelForCausalLM.from_pretrained(checkpoint)
    tokens = torch.tensor([[1, 5, 9, 200]])

    adopted = adopt_folder(checkpoint)

    model = build(adopted.config_json)
    load_vector(model, adopted.state.base)
    with torch.no_grad():
        assert torch.equal(model(input_ids=tokens).logits, original(input_ids=tokens).logits)
    assert len(adopted.digest) == SHA256_HEX_DIGITS
    assert len(adopted.tokenizer_digest) == SHA256_HEX_DIGITS
    assert "transformers_version" not in json.loads(adopted.config_json)


def test_checkpoint_digest_depends_on_content_and_not_on_path(checkpoint: Path, checkpoint_copy: Path) -> None:
    original = adopt_folder(checkpoint)

    copied = adopt_folder(checkpoint_copy)
    assert copied.digest == original.digest
    assert copied.state.state_digest == original.state.state_digest

    (checkpoint_copy / "README.md").write_text("what it is")
    assert adopt_folder(checkpoint_copy).digest == original.digest, "only what makes the model counts"

    change_one_tensor(checkpoint_copy, lambda tensor: tensor + 1)
    assert adopt_folder(checkpoint_copy).digest != original.digest


def remove_weights(folder: Path) -> None:
    for path in folder.glob("*.safetensors"):
        path.unlink()


def replace_weights_by_pickle(folder: Path) -> None:
    remove_weights(folder)
    (folder / "pytorch_model.bin").write_bytes(b"\x80\x04.")


def truncate_weights(folder: Path) -> None:
    path = first_weights_file(folder)
    path.write_bytes(path.read_bytes()[:-100])


def remove_one_tensor(folder: Path) -> None:
    path = first_weights_file(folder)
    tensors = load_file(path)
    del tensors[min(tensors)]
    save_file(tensors, path, metadata={"format": "pt"})


def fill_one_tensor_with_nans(folder: Path) -> None:
    change_one_tensor(folder, lambda tensor: torch.full_like(tensor, torch.nan))


def add_adapter_config(folder: Path) -> None:
    (folder / "adapter_config.json").write_text("{}")


def truncate_generation_config(folder: Path) -> None:
    (folder / "generation_config.json").write_text("{")


def truncate_config(folder: Path) -> None:
    (folder / "config.json").write_text('{"model_type": ')


def change_config(folder: Path, **fields: object) -> None:
    path = folder / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))


def remove_tokenizer(folder: Path) -> None:
    for path in folder.glob("tokenizer*"):
        path.unlink()


def remove_fast_tokenizer(folder: Path) -> None:
    (folder / "tokenizer.json").unlink()


def add_five_tokens(folder: Path) -> None:
    path = folder / "tokenizer.json"
    tokenizer = json.loads(path.read_text())
    first_token = tokenizer["added_tokens"][0]
    for number in range(5):
        tokenizer["added_tokens"].append(first_token | {"id": VOCABULARY + number, "content": f"<{number}>"})
    path.write_text(json.dumps(tokenizer))


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (replace_weights_by_pickle, "only pickled weights.*save_pretrained"),
        (truncate_weights, "00003.safetensors is damaged.*get it again"),
        (add_adapter_config, "merge it"),
        (truncate_generation_config, "mend it, or delete it"),
        (remove_weights, "no safetensors file"),
        (remove_one_tensor, "not whole"),
        (fill_one_tensor_with_nans, "a NaN or an infinity"),
        (truncate_config, "is not JSON"),
        (partial(change_config, model_type=None), "names no model_type"),
        (
            partial(change_config, model_type="vit", vocab_size=None),
            r"no causal language model.*safetensors\.torch\.save_model",
        ),
        (partial(change_config, quantization_config={"quant_method": "hqq"}), r"cannot convert \(hqq\).*base_model"),
        (partial(change_config, model_type="no-such-model"), "cannot load"),
        (partial(change_config, quantization_config={"quant_method": "bitsandbytes"}), "quantised weights"),
        (partial(change_config, hidden_size=48), "cannot load|not whole"),
        (remove_tokenizer, "not that of bytes"),
        (remove_fast_tokenizer, "no tokenizer.json"),
        (add_five_tokens, f"its tokenizer has {VOCABULARY + 5} tokens"),
    ],
)
def test_incomplete_or_unsafe_checkpoint_is_refused(
    checkpoint_copy: Path, damage: Callable[[Path], None], cause: str
) -> None:
    damage(checkpoint_copy)

    with pytest.raises(ModelError, match=cause):
        adopt_folder(checkpoint_copy)


def test_pickles_beside_safetensors_are_neither_read_nor_passed_on(checkpoint: Path, checkpoint_copy: Path) -> None:
    for name in ("pytorch_model.bin", "training_args.bin", "optimizer.pt", "rng_state.pth", "license.py"):
        (checkpoint_copy / name).write_bytes(b"no reader would take this")

    with_pickles = adopt_folder(checkpoint_copy)

    clean = adopt_folder(checkpoint)
    assert with_pickles.digest == clean.digest
    assert with_pickles.files == clean.files


def test_code_of_a_checkpoint_never_runs(checkpoint_copy: Path, tmp_path: Path) -> None:
    marker = tmp_path / "ran"
    (checkpoint_copy / "modeling_own.py").write_text(f"open({str(marker)!r}, 'w').close()")
    change_config(checkpoint_copy, auto_map={"AutoModelForCausalLM": "modeling_own.Own"})

    adopted = adopt_folder(checkpoint_copy)

    assert "auto_map" not in json.loads(adopted.config_json)
    assert not marker.exists()


@LONG
def test_the_command_line_refuses_pickles_in_one_sentence(checkpoint_copy: Path, tmp_path: Path) -> None:
    replace_weights_by_pickle(checkpoint_copy)
    key = "12D3KooWQ45M7d5X8ykr7wXdnTh1cnKZt9fQPA6kw3dknnoD2Rep"
    options = ["--open", "--name", "x", "--region", "eu=DE", "--founder", key, "--genesis", key]
    options += ["--adopt", checkpoint_copy, "--min-contributors", 1]

    process = run_as_process("charter", "new", tmp_path / "run.toml", *options)

    assert process.returncode == 1
    assert process.stderr.startswith(f"tapestry: {checkpoint_copy} has only pickled weights")
    assert process.stderr.count("\n") == 1
    assert not list(tmp_path.glob("run*")), "nothing is left of the attempt"


def test_missing_folder_is_a_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="does not exist"):
        adopt_folder(tmp_path / "nowhere")


def test_a_peer_needs_the_tokenizer_that_the_charter_names(checkpoint: Path, checkpoint_copy: Path) -> None:
    adopted = adopt_folder(checkpoint)
    config = build(adopted.config_json).config
    model_in_charter = Model(
        config_json=adopted.config_json,
        parameters=adopted.state.parameters,
        schema_digest=adopted.state.schema_digest,
        state_digest=adopted.state.state_digest,
        checkpoint_digest=adopted.digest,
        tokenizer_digest=adopted.tokenizer_digest,
    )

    # With the right tokenizer, the peer knows how to read text, and which token ends a document.
    reading = read_as(model_in_charter, config, str(checkpoint_copy))
    assert reading.tokenizer is not None
    assert reading.tokenizer.size == VOCABULARY
    assert reading.boundary == 0

    no_folder = ""
    with pytest.raises(ModelError, match="give `join --adopt`"):
        read_as(model_in_charter, config, no_folder)

    add_five_tokens(checkpoint_copy)
    with pytest.raises(ModelError, match="not the one this run began with"):
        read_as(model_in_charter, config, str(checkpoint_copy))
