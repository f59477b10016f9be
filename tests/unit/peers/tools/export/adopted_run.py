"""Writes a small chat model in bfloat16, and the state folder of a run that has *adopted* it as its first weights."""

import json
import shutil
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors.numpy import save_file
from tokenizers import Tokenizer, processors
from transformers import AutoModelForCausalLM

from peers.models.checkpoint import Checkpoint, adopt
from peers.models.hub import weight_names
from peers.models.lora.options import Lora
from swarm.charter.model import Model
from swarm.corpora import frozen, model_files
from tests.command_line import tapestry
from tests.unit.peers.models.checkpoints import write_llama_checkpoint
from tests.unit.peers.tools.build.inputs import ROUNDS, charter_for_tiny_model, simulate_run_into

ORIGIN = f"acme/loom@{'a' * 40}"
"""The repository and commit on Hugging Face that the run's charter names as the source of the model."""


def make_chat_model(folder: Path) -> Path:
    """Write a model with a BOS token, a chat template, generation settings and a licence, and return its folder."""
    model = AutoModelForCausalLM.from_pretrained(write_llama_checkpoint(folder), dtype=torch.bfloat16)
    for float32_file in list(folder.glob("model*")):
        float32_file.unlink()
    model.save_pretrained(folder)

    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.post_processor = processors.TemplateProcessing(single="<|end|> $A", special_tokens=[("<|end|>", 0)])
    tokenizer.save(str(folder / "tokenizer.json"))

    (folder / "chat_template.jinja").write_text("Q: {{ messages[0].content }} A:")
    (folder / "generation_config.json").write_text('{"do_sample": true, "temperature": 0.9}')
    (folder / "README.md").write_text("---\nlicense: apache-2.0\n---\n")
    (folder / "LICENSE").write_text("the terms")
    return folder


def make_model_table(checkpoint: Checkpoint) -> Model:
    """Return the `[model]` table of a charter that adopts this checkpoint from `ORIGIN`."""
    return Model(
        config_json=checkpoint.config_json,
        parameters=checkpoint.state.parameters,
        schema_digest=checkpoint.state.schema_digest,
        state_digest=checkpoint.state.state_digest,
        checkpoint_digest=checkpoint.digest,
        tokenizer_digest=checkpoint.tokenizer_digest,
        origin=ORIGIN,
        licence=checkpoint.licence,
        dtype=checkpoint.dtype,
        files_digest=model_files.digest_over(checkpoint.files),
        adapter=checkpoint.adapter,
    )


def write_adopted_state_folder(state: Path, checkpoint: Path, lora: Lora | None = None) -> Path:
    """Simulate two rounds of a run that begins from `checkpoint`, write a peer's state folder, and return that.

    The founder's file of initial weights, `charter.state0.safetensors`, is written beside the folder. With `lora`, the
    run trains only an adapter, and the folder also gets a copy of the frozen weights.
    """
    charter = charter_for_tiny_model()
    adopted = adopt(checkpoint, charter.outer, charter.reduce, lora)
    model = make_model_table(adopted)
    state.mkdir()

    if lora is not None:
        (state / frozen.FOLDER_NAME).mkdir()
        for name in ("config.json", *weight_names(checkpoint)):
            shutil.copyfile(checkpoint / name, state / frozen.FOLDER_NAME / name)

    initial_weights_file = state.with_name("charter.state0.safetensors")
    save_file({"base": adopted.state.base, **model_files.as_tensors(adopted.files)}, initial_weights_file)
    model_files.unpack(initial_weights_file, model.files_digest, state)

    charter = msgspec.structs.replace(charter, model=model)
    simulate_run_into(state, charter, adopted.state.base, ROUNDS)
    return state


def tapestry_json(*args: object) -> Any:
    """Run a command that must succeed with `--json`, and return the document that it prints."""
    return json.loads(tapestry(*args, "--json"))
