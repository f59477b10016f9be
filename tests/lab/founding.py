"""Measures the peak memory of founding and export, with the shape of Llama 3.2 1B: `make lab NAME=founding`.

Each command is a process of its own. The fresh weights, in bfloat16, are the checkpoint that is adopted next.
It needs 15 GB of disk space in TMPDIR.
"""

import argparse
import asyncio
import json
import re
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from resource import RUSAGE_CHILDREN, getrusage
from typing import Any

from benchmarks.harness import fingerprint
from peers.models.weights import save_model
from swarm.chain.run import Run
from swarm.charter import files
from swarm.corpora import model_files
from swarm.identity.key import Identity
from swarm.storage.resume import initial_outer_state, read_initial_weights
from swarm.storage.store import DiskStore
from tests.summary import write_summary
from tests.unit.peers.models.architectures import write_tiny_checkpoint

LLAMA_1B = {
    "model_type": "llama",
    "vocab_size": 128_256,
    "hidden_size": 2048,
    "intermediate_size": 8192,
    "num_hidden_layers": 16,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "tie_word_embeddings": True,
}
_LOOK_EVERY_S = 0.02


def _measure_command(name: str, folder: Path, *arguments: str) -> dict[str, Any]:
    """Run a command, and return its CPU time and its peak of anonymous and shared memory.

    Pages of files do not count, because the kernel can drop them.
    """
    before = sum(getrusage(RUSAGE_CHILDREN)[:2])
    peak_kib = 0
    command = [Path(sys.executable).with_name("tapestry"), *arguments]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as child:
        while child.poll() is None:
            with suppress(OSError):
                status = Path(f"/proc/{child.pid}/status").read_text()
                peak_kib = max(peak_kib, sum(map(int, re.findall(r"Rss(?:Anon|Shmem):\s*(\d+)", status))))
            time.sleep(_LOOK_EVERY_S)
    if child.returncode:
        sys.exit(f"{name} has failed")
    cpu_s = round(sum(getrusage(RUSAGE_CHILDREN)[:2]) - before)
    row = {"command": name, "peak_bytes": 1024 * peak_kib, "cpu_s": cpu_s}
    print(row, flush=True)
    return row


def _as_checkpoint(run: Path, folder: Path) -> None:
    """Turn a freshly founded run into a model folder that can be adopted, and delete the run."""
    base_N = read_initial_weights(run / "charter.state0.safetensors")
    assert base_N is not None
    write_tiny_checkpoint("llama", folder)  # for its tokenizer
    save_model(files.read(run / "charter.toml").charter.model, base_N, None, folder, "bfloat16")
    shutil.rmtree(run)


def _as_state(run: Path, state: Path) -> None:
    """Turn a freshly founded run into the state folder of its first peer, and delete the run."""
    charter = files.read(run / "charter.toml").charter
    weights_file = run / "charter.state0.safetensors"
    base_N = read_initial_weights(weights_file)
    assert base_N is not None
    asyncio.run(DiskStore(state).save_snapshot(0, (base_N, *initial_outer_state(Run(charter)))))
    model_files.unpack(weights_file, charter.model.files_digest, state)
    shutil.copy(run / "charter.toml", state)
    Identity.generate().save(state / "identity.key")
    shutil.rmtree(run)


def measure(folder: Path, config: dict[str, Any]) -> dict[str, Any]:
    (folder / "config.json").write_text(json.dumps(config))
    rows = [_measure_command("found --config", folder, "found", "fresh", "--name", "x", "--config", "config.json")]
    parameters = files.read(folder / "fresh/charter.toml").charter.model.parameters
    _as_checkpoint(folder / "fresh", folder / "checkpoint")
    rows.append(_measure_command("found --adopt", folder, "found", "adopted", "--name", "x", "--adopt", "checkpoint"))
    shutil.rmtree(folder / "checkpoint")
    _as_state(folder / "adopted", folder / "state")
    rows.append(_measure_command("export", folder, "export", "state", "--out", "hf"))
    rows.append(_measure_command("lineage sign", folder, "lineage", "sign", "hf", "--state", "state"))
    shutil.rmtree(folder / "hf")
    rows.append(
        _measure_command("export --format gguf", folder, "export", "state", "--out", "gguf", "--format", "gguf")
    )
    largest = config["vocab_size"] * config["hidden_size"]
    return {"parameters": parameters, "largest_tensor_elements": largest, "rows": rows}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True)
    options = parser.parse_args()
    machine = fingerprint()
    with tempfile.TemporaryDirectory() as scratch:
        figures = measure(Path(scratch), LLAMA_1B)
    options.out.parent.mkdir(parents=True, exist_ok=True)
    write_summary(options.out, machine, "make lab NAME=founding", figures)


if __name__ == "__main__":
    main()
