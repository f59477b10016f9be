"""A fake gateway that sends a test's orders. It follows the folder protocol, but shares no code with either side."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any, TypeVar

import torch
from safetensors import safe_open
from safetensors.torch import save
from torch import Tensor

BATCH_SIZE = 4
SEQUENCE_LENGTH = 32
RECIPE = {"optimizer": "muon", "beta1": 0.9, "beta2": 0.95, "muon_momentum": 0.8}
RECIPE |= {"weight_decay": 0.1, "decays_vectors": False, "max_grad_norm": 1.0}
Tensors = dict[str, Tensor]
Rows = dict[str, tuple[int, int]]
T = TypeVar("T")


def all_rows(tensors: Tensors) -> Rows:
    return {name: (0, len(torch.atleast_1d(each))) for name, each in tensors.items()}


def select_rows(tensors: Tensors, rows: Rows) -> Tensors:
    return {name: torch.atleast_1d(tensors[name])[start:stop] for name, (start, stop) in rows.items()}


def assert_same_bits(found: Tensors, expected: Tensors) -> None:
    assert found.keys() == expected.keys()
    assert [name for name in found if found[name].numpy().tobytes() != expected[name].numpy().tobytes()] == []


class ScriptedGateway:
    def __init__(self, folder: Path, is_alive: Callable[[], bool]) -> None:
        self.folder = folder
        self._is_alive = is_alive
        self.number = -1
        about = {
            "version": 1,
            "run": "test",
            "sequence_length": SEQUENCE_LENGTH,
            "batch_size": BATCH_SIZE,
            "recipe": RECIPE,
        }
        (folder / "gateway.json").write_text(json.dumps(about))
        (folder / "log").touch()

    def wait_for(self, find: Callable[[], T]) -> T:
        deadline_s = time.monotonic() + 240
        while True:
            may_come = self._is_alive() and time.monotonic() < deadline_s
            if found := find():
                return found
            assert may_come, (self.folder / "log").read_text()[-6000:]
            time.sleep(0.005)

    @cached_property
    def job(self) -> Path:
        return self.wait_for(lambda: next(self.folder.glob("jobs/*/status.json"), None)).parent

    @property
    def status(self) -> dict[str, Any]:
        return json.loads((self.job / "status.json").read_text())

    def order(self, verb: str, **fields: object) -> None:
        self.number += 1
        (new := self.job / "order.new").write_text(json.dumps({"verb": verb, **fields}))
        new.replace(self.job / f"{self.number}.json")

    def answer(self) -> dict[str, Any]:
        self.wait_for((path := self.job / f"{self.number}.done.json").exists)
        return json.loads(path.read_text())

    def ask(self, verb: str, **fields: object) -> dict[str, Any]:
        self.order(verb, **fields)
        answer = self.answer()
        assert "error" not in answer, answer
        return answer

    def ask_for_error(self, verb: str, **fields: object) -> str:
        self.order(verb, **fields)
        return self.answer()["error"]

    def next_folder(self) -> Path:
        (folder := self.job / str(self.number + 1)).mkdir()
        return folder

    def files(self, tensors: Tensors) -> dict[str, int]:
        content = save({name: each.clone() for name, each in tensors.items()})
        return {"rows.safetensors": (self.next_folder() / "rows.safetensors").write_bytes(content)}

    def send(self, verb: str, tensors: Tensors, rows: Rows | None = None) -> None:
        rows = rows or all_rows(tensors)
        self.ask(verb, rows=rows, files=self.files(select_rows(tensors, rows)))

    def fetch(self, like: Tensors, rows: Rows | None = None) -> Tensors:
        """Orders `give`, and asserts that the files hold each element of the rows once, and nothing else."""
        rows = rows or all_rows(like)
        folder = self.next_folder()
        found = {name: torch.zeros_like(each) for name, each in select_rows(like, rows).items()}
        times = {name: torch.zeros(each.shape) for name, each in found.items()}
        assert self.ask("give", rows=rows)["files"] == {path.name: path.stat().st_size for path in folder.iterdir()}
        for path in folder.iterdir():
            with safe_open(path, "pt") as file:
                for name, about in json.loads(file.metadata()["DCP_SHARDING_INFO"]).items():
                    box = file.get_tensor(name)
                    at = tuple(slice(a, a + n) for a, n in zip(about["saved_offsets"], box.shape, strict=True))
                    found[name][at] = box
                    times[name][at] += 1
        assert [name for name, each in times.items() if (each != 1).any()] == []
        return found

    def train(self, *rates: float, share: float = 1.0, lag: float | None = None) -> dict[str, Any]:
        """Returns the status after a step at each rate."""
        first = self.status["steps"]
        self.ask("train", first_step=first, rates=rates, weight_decay_share=share, most_lag=lag)
        self.wait_for(lambda: self.status["steps"] == first + len(rates))
        return self.status

    def assert_exact_transfers(self, weights: Tensors) -> None:
        """Sets, adds to and takes random rows. Afterwards the job holds `weights`."""
        draws = torch.Generator().manual_seed(0)
        self.ask("check", shapes={name: each.shape for name, each in weights.items()}, fixed=[])
        self.send("set", weights)
        self.ask("stash")
        expected = {name: each.clone() for name, each in weights.items()}
        for verb, apply, every in (("add", Tensor.add_, 1), ("set", Tensor.copy_, 3), ("add", Tensor.add_, 17)):
            some = list(all_rows(weights).items())[::every]
            rows = {name: sorted(torch.randperm(stop + 1, generator=draws)[:2].tolist()) for name, (_, stop) in some}
            change = {name: torch.randn(weights[name].shape, generator=draws) for name in rows}
            self.send(verb, change, rows)
            for own, values in zip(
                select_rows(expected, rows).values(), select_rows(change, rows).values(), strict=True
            ):
                apply(own, values)
            assert_same_bits(self.fetch(weights, rows), select_rows(expected, rows))
        assert_same_bits(self.fetch(weights), expected)
        self.ask("restore")
        assert_same_bits(self.fetch(weights), weights)


StartJob = Callable[..., ScriptedGateway]


@contextmanager
def job_launcher(script: str, python: str = sys.executable) -> Generator[StartJob]:
    """Yields `start(ranks, folder, *arguments)`, which ends the last job, and runs the script's `main` on new ranks."""
    command = [python, Path(__file__).with_name("forked.py"), script]
    root = Path(__file__).parents[4]
    with subprocess.Popen(command, stdin=subprocess.PIPE, text=True, cwd=root, start_new_session=True) as process:

        def start(ranks: int, folder: Path, *arguments: object) -> ScriptedGateway:
            gateway = ScriptedGateway(folder, lambda: process.poll() is None and not (folder / "failed").exists())
            print(json.dumps([ranks, *map(str, (folder, *arguments))]), file=process.stdin, flush=True)
            return gateway

        try:
            yield start
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
