"""Real peaks of memory on the CPU, with random weights: of `found --lora`, and of a trainer that loads and steps.

Each runs in a child process, whose memory the parent reads from /proc. Anonymous and shared memory must fit the
machine. File-backed pages are the kernel's cache of libraries and of mapped weights.
"""

import json
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
import torch
from safetensors.torch import save_file
from tokenizers import Tokenizer, models
from transformers import PreTrainedTokenizerFast

from benchmarks.device.stepping import BOUNDARY, random_documents
from peers.machine.accelerator import cpu
from peers.models.lora.frozen import map_adapted
from peers.training.frozen_weights import FrozenWeights
from peers.training.step import InnerStep, StepOptions, model_for
from tests.lab.adapter_memory.cases import RANK, Case
from tests.lab.sizes.rows import Row

_EVERY_S = 0.01
_LOADED = "loaded"
"""The trainer makes a file of this name before its step."""
_RANDOM_WEIGHTS = 2**20 + 1


@dataclass
class Peak:
    own_bytes: int = 0
    """Anonymous and shared memory."""
    file_bytes: int = 0


def write_checkpoint(row: Row, folder: Path, dtype: torch.dtype) -> None:
    """Write a model folder whose matrices repeat a million random weights."""
    config_json = row.charter.model.config_json
    random_N = (0.02 * torch.randn(_RANDOM_WEIGHTS, generator=torch.Generator().manual_seed(0))).to(dtype)
    tensors = {
        name: _fill_like(parameter, random_N)
        for name, parameter in model_for(config_json, is_sharded=True).named_parameters()
    }
    folder.mkdir()
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    (folder / "config.json").write_text(config_json)
    tokenizer = Tokenizer(models.WordLevel({"<unk>": 0, "<s>": 1, "</s>": 2}, "<unk>"))
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, bos_token="<s>", eos_token="</s>").save_pretrained(folder)


def _fill_like(parameter: torch.Tensor, random_N: torch.Tensor) -> torch.Tensor:
    """Return a tensor of the parameter's shape: ones for a vector, and repetitions of `random_N` for a matrix."""
    if parameter.ndim <= 1:
        return torch.ones(parameter.shape, dtype=random_N.dtype)
    repetitions = -(-parameter.numel() // _RANDOM_WEIGHTS)  # rounded up
    return random_N.repeat(repetitions)[: parameter.numel()].view(parameter.shape)


def measure_founder(checkpoint: Path) -> Peak:
    """Return the peak memory of `tapestry found --lora` on this checkpoint."""
    run = checkpoint.with_name(f"{checkpoint.name}-run")
    argv = ("found", run, "--name", "x", "--open", "--adopt", checkpoint, "--lora", RANK)
    return _watch([Path(sys.executable).with_name("tapestry"), *argv], checkpoint / _LOADED)[1]


def measure_trainer(checkpoint: Path, case: Case) -> tuple[Peak, Peak]:
    """Return a trainer's peak memory until its weights are in place, and until the end of its first step."""
    (checkpoint / _LOADED).unlink(missing_ok=True)
    return _watch(
        [sys.executable, "-m", __name__, checkpoint, json.dumps(msgspec.to_builtins(case))], checkpoint / _LOADED
    )


def _watch(command: list[object], marker: Path) -> tuple[Peak, Peak]:
    """Run a command, and return its peak memory before the file `marker` appears, and over its whole life."""
    before = Peak()
    whole = Peak()
    with subprocess.Popen(list(map(str, command)), stdout=subprocess.DEVNULL) as child:
        while child.poll() is None:
            with suppress(OSError, KeyError):  # it is ending
                status = dict(line.split(":", 1) for line in Path(f"/proc/{child.pid}/status").read_text().splitlines())
                anonymous, shared, file = (
                    1024 * int(status[f"Rss{of}"].split()[0]) for of in ("Anon", "Shmem", "File")
                )
                for peak in (whole,) if marker.exists() else (before, whole):
                    peak.own_bytes = max(peak.own_bytes, anonymous + shared)
                    peak.file_bytes = max(peak.file_bytes, file)
            time.sleep(_EVERY_S)
    assert child.returncode == 0, command
    return before, whole


def _train(checkpoint: Path, case: Case) -> None:
    charter = case.charter
    device = cpu()
    model = map_adapted(checkpoint, charter.model.adapter)
    options = StepOptions(boundary=BOUNDARY, frozen=FrozenWeights(model, case.holding, device))
    step = InnerStep(model, charter.training, device, options)
    (checkpoint / _LOADED).touch()
    assert step(random_documents(model, 1, case.length)).isfinite()
    assert step.updater.pop_step_outcomes() == [True]


if __name__ == "__main__":
    _train(Path(sys.argv[1]), msgspec.json.decode(sys.argv[2], type=Case))
