"""Compiled steps: the faster way is kept, and a machine that cannot compile trains all the same."""

import json
import sys
from collections.abc import Callable
from typing import Any

import pytest
import torch

from peers.machine.accelerator import Device
from peers.machine.sandboxed import run_inside
from peers.models.loss import causal_loss
from peers.models.model import build
from peers.training.accumulation import Accumulator
from peers.training.compiling import Compiling
from swarm.charter.manifest import Training

CPU = Device("cpu", "a small machine", 2**30, ("fp32",))
TRAINING = Training(batch_size=2, sequence_length=8)
CONFIG = json.dumps(
    {
        "model_type": "llama",
        "vocab_size": 256,
        "hidden_size": 16,
        "intermediate_size": 24,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
)


def attempted(monkeypatch: pytest.MonkeyPatch, compiled: Callable[..., Any]) -> tuple[str, bool]:
    """The message about compiling, and whether the compiled loss was kept."""
    monkeypatch.setattr("torch.compile", lambda loss, **_: compiled)
    model = build(CONFIG)
    before = [parameter.detach().clone() for parameter in model.parameters()]
    accumulator = Accumulator(model, causal_loss, CPU, 2, lambda *_: None)
    said = Compiling(accumulator, causal_loss, model, CPU, TRAINING).attempt()
    assert all(map(torch.equal, before, model.parameters()))
    assert all(parameter.grad is None for parameter in model.parameters())
    return said, accumulator.compiled is compiled


def test_the_faster_way_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    seconds = iter(range(10**6))
    monkeypatch.setattr("peers.training.compiling.process_s", lambda: float(next(seconds)))
    monkeypatch.setattr("peers.training.compiling.median", lambda taken: next(medians))
    medians = iter([2.0, 1.0])
    assert attempted(monkeypatch, lambda *words: causal_loss(*words)) == (
        "steps are compiled, and take 50% of the time",
        True,
    )
    medians = iter([2.0, 2.0])
    said, is_kept = attempted(monkeypatch, lambda *words: causal_loss(*words))
    assert "would not make them faster" in said and not is_kept


def test_a_machine_that_cannot_compile_trains_all_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> None:
        raise RuntimeError("no C++ compiler was found\nand more")

    said, is_kept = attempted(monkeypatch, broken)
    assert said.endswith("(no C++ compiler was found)") and not is_kept


@pytest.mark.lab  # tests/unit/sandbox/test_libraries.py compiles in CI
def test_torch_compiles_inside_the_walls() -> None:
    script = (
        "import torch; f = torch.compile(lambda x: (x.sin() * 2 + x).sum()); "
        "x = torch.ones(64, requires_grad=True); f(x).backward(); print(round(float(x.grad[0]), 3))"
    )
    came = run_inside([sys.executable, "-c", script], 300)
    assert came.output.strip() == "2.081", came.errors
