"""A small chat model in bfloat16, and the state folder of a run that has adopted it."""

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
from tests.simulation import make_charter
from tests.unit.peers.models.checkpoints import write_llama_checkpoint
from tests.unit.peers.tools.build.inputs import ROUNDS, simulate_run_into

ORIGIN = f"acme/loom@{'a' * 40}"


def make_chat_model(folder: Path) -> Path:
    """The model has BOS, a chat template, generation settings and a licence."""
    model = AutoModelForCausalLM.from_pretrained(write_llama_checkpoint(folder), dtype=torch.bfloat16)
    for path in list(folder.glob("model*")):
        path.unlink()
    model.save_pretrained(folder)
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.post_processor = processors.TemplateProcessing(single="<|end|> $A", special_tokens=[("<|end|>", 0)])
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "chat_template.jinja").write_text("Q: {{ messages[0].content }} A:")
    (folder / "generation_config.json").write_text('{"do_sample": true, "temperature": 0.9}')
    (folder / "README.md").write_text("---\nlicense: apache-2.0\n---\n")
    (folder / "LICENSE").write_text("the terms")
    return folder


def make_model_table(found: Checkpoint) -> Model:
    return Model(
        config_json=found.config_json,
        parameters=found.state.parameters,
        schema_digest=found.state.schema_digest,
        state_digest=found.state.state_digest,
        checkpoint_digest=found.digest,
        tokenizer_digest=found.tokenizer_digest,
        origin=ORIGIN,
        licence=found.licence,
        dtype=found.dtype,
        files_digest=model_files.digest_over(found.files),
        adapter=found.adapter,
    )


def write_adopted_state_folder(state: Path, checkpoint: Path, lora: Lora | None = None) -> Path:
    """Also writes charter.state0.safetensors beside the state folder."""
    charter = make_charter(3)
    found = adopt(checkpoint, charter.outer, charter.reduce, lora)
    model = make_model_table(found)
    state.mkdir()
    if lora is not None:
        (state / frozen.FOLDER_NAME).mkdir()
        for name in ("config.json", *weight_names(checkpoint)):
            shutil.copyfile(checkpoint / name, state / frozen.FOLDER_NAME / name)
    zero = state.with_name("charter.state0.safetensors")
    save_file({"base": found.state.base, **model_files.as_tensors(found.files)}, zero)
    model_files.unpack(zero, model.files_digest, state)
    simulate_run_into(state, msgspec.structs.replace(charter, model=model, needs="0.9"), found.state.base, ROUNDS)
    return state


def tapestry_json(*words: object) -> Any:
    """The JSON document of a command."""
    return json.loads(tapestry(*words, "--json"))
