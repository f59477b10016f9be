"""A fake gateway, through which a test gives orders to a cluster's training job.

A gateway represents the job in a run, and the two talk through files in a shared folder: the gateway writes the order
`N.json`, and the job answers with `N.done.json`. Tensors travel in the folder `N/`. `peers/gateway/contract.py`
specifies this protocol. The fake follows it, but shares no code with the real gateway or the job.
"""

import json
import subprocess
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from safetensors.torch import save
from torch import Tensor

from tests.paths import ROOT

BATCH_SIZE = 4
SEQUENCE_LENGTH = 32
HYPERPARAMETERS = {
    "optimizer": "muon",
    "beta1": 0.9,
    "beta2": 0.95,
    "muon_momentum": 0.8,
    "weight_decay": 0.1,
    "decays_vectors": False,
    "max_grad_norm": 1.0,
}
_TIMEOUT_S = 240

Tensors = dict[str, Tensor]
Rows = dict[str, tuple[int, int]]
"""A range of rows, as (start, stop), for each tensor's name. A scalar counts as one row."""


def all_rows(tensors: Tensors) -> Rows:
    return {name: (0, len(torch.atleast_1d(tensor))) for name, tensor in tensors.items()}


def select_rows(tensors: Tensors, rows: Rows) -> Tensors:
    """Return views of the given rows."""
    return {name: torch.atleast_1d(tensors[name])[start:stop] for name, (start, stop) in rows.items()}


def assert_same_bits(actual: Tensors, expected: Tensors) -> None:
    assert actual.keys() == expected.keys()
    different = [name for name in actual if actual[name].numpy().tobytes() != expected[name].numpy().tobytes()]
    assert different == []


def _draw_rows(tensors: Tensors, stride: int, generator: torch.Generator) -> Rows:
    """Return a random range of rows, never empty, for every `stride`-th tensor."""
    rows: Rows = {}
    for name, (_, row_count) in list(all_rows(tensors).items())[::stride]:
        start, stop = sorted(torch.randperm(row_count + 1, generator=generator)[:2].tolist())
        rows[name] = (start, stop)
    return rows


class ScriptedGateway:
    """The gateway's side of a shared folder. Waiting fails at once when `is_alive` reports that the job has died."""

    def __init__(self, folder: Path, is_alive: Callable[[], bool]) -> None:
        self.folder = folder
        self._is_alive = is_alive
        self._last_order = -1
        settings = {
            "version": 1,
            "run": "test",
            "sequence_length": SEQUENCE_LENGTH,
            "batch_size": BATCH_SIZE,
            "recipe": HYPERPARAMETERS,
        }
        (folder / "gateway.json").write_text(json.dumps(settings))
        (folder / "log").touch()

    def wait_for[T](self, condition: Callable[[], T]) -> T:
        """Return the first true result of `condition`. If none comes, fail with the end of the job's log."""
        deadline_s = time.monotonic() + _TIMEOUT_S
        while True:
            # This is read first, so that whatever a job wrote just before it ended still counts.
            may_keep_waiting = self._is_alive() and time.monotonic() < deadline_s
            result = condition()
            if result:
                return result
            assert may_keep_waiting, (self.folder / "log").read_text()[-6000:]
            time.sleep(0.005)

    @cached_property
    def job_folder(self) -> Path:
        """The folder that the job makes for its orders and answers. Waits until the job has started."""
        status_paths = self.wait_for(lambda: list(self.folder.glob("jobs/*/status.json")))
        return status_paths[0].parent

    @property
    def status(self) -> dict[str, Any]:
        """The job's latest report about itself, with its heartbeat, steps, tokens and loss."""
        return json.loads((self.job_folder / "status.json").read_text())

    def order(self, verb: str, **fields: object) -> None:
        """Write the next order, without waiting for its answer."""
        self._last_order += 1
        draft = self.job_folder / "order.new"
        draft.write_text(json.dumps({"verb": verb, **fields}))
        draft.replace(self.job_folder / f"{self._last_order}.json")

    def wait_for_answer(self) -> dict[str, Any]:
        path = self.job_folder / f"{self._last_order}.done.json"
        self.wait_for(path.exists)
        return json.loads(path.read_text())

    def ask(self, verb: str, **fields: object) -> dict[str, Any]:
        """Give an order that must succeed, and return its answer."""
        self.order(verb, **fields)
        answer = self.wait_for_answer()
        assert "error" not in answer, answer
        return answer

    def ask_for_error(self, verb: str, **fields: object) -> str:
        """Give an order that must fail, and return the job's error message."""
        self.order(verb, **fields)
        return self.wait_for_answer()["error"]

    def make_tensor_folder(self) -> Path:
        """Make the folder for the tensors of the next order."""
        folder = self.job_folder / str(self._last_order + 1)
        folder.mkdir()
        return folder

    def write_tensors(self, tensors: Tensors) -> dict[str, int]:
        """Write the tensors for the next order, and return its field `files`: each file's name and size."""
        content = save({name: tensor.clone() for name, tensor in tensors.items()})
        (self.make_tensor_folder() / "rows.safetensors").write_bytes(content)
        return {"rows.safetensors": len(content)}

    def send(self, verb: str, tensors: Tensors, rows: Rows | None = None) -> None:
        """Order the job to `set` its weights to these tensors or to `add` them, by default in all rows."""
        rows = rows or all_rows(tensors)
        self.ask(verb, rows=rows, files=self.write_tensors(select_rows(tensors, rows)))

    def fetch(self, like: Tensors, rows: Rows | None = None) -> Tensors:
        """Order the job to `give` its weights with the names and shapes of `like`, by default all rows of them.

        Each rank writes its own blocks. This asserts that they hold each element once, and nothing else.
        """
        rows = rows or all_rows(like)
        folder = self.make_tensor_folder()
        answer = self.ask("give", rows=rows)
        assert answer["files"] == {path.name: path.stat().st_size for path in folder.iterdir()}

        weights = {name: torch.zeros_like(tensor) for name, tensor in select_rows(like, rows).items()}
        write_counts = {name: torch.zeros(tensor.shape) for name, tensor in weights.items()}
        for path in folder.iterdir():
            with safe_open(path, "pt") as file:
                for name, sharding in json.loads(file.metadata()["DCP_SHARDING_INFO"]).items():
                    block = file.get_tensor(name)
                    extents = zip(sharding["saved_offsets"], block.shape, strict=True)
                    region = tuple(slice(offset, offset + size) for offset, size in extents)
                    weights[name][region] = block
                    write_counts[name][region] += 1
        assert [name for name, counts in write_counts.items() if (counts != 1).any()] == []
        return weights

    def train(self, *rates: float, weight_decay_share: float = 1.0, max_lag: float | None = None) -> dict[str, Any]:
        """Order one step at each learning rate, and return the job's status after the last."""
        first_step = self.status["steps"]
        self.ask("train", first_step=first_step, rates=rates, weight_decay_share=weight_decay_share, most_lag=max_lag)
        self.wait_for(lambda: self.status["steps"] == first_step + len(rates))
        return self.status

    def assert_exact_transfers(self, weights: Tensors) -> None:
        """Assert that `set`, `add`, `give`, `stash` and `restore` lose no bit. Afterwards the job holds `weights`."""
        self.ask("check", shapes={name: tensor.shape for name, tensor in weights.items()}, fixed=[])
        self.send("set", weights)
        self.ask("stash")

        # Change random rows, first of every tensor and then of fewer, and make the same changes to a copy.
        generator = torch.Generator().manual_seed(0)
        expected = {name: tensor.clone() for name, tensor in weights.items()}
        for verb, stride in (("add", 1), ("set", 3), ("add", 17)):
            rows = _draw_rows(weights, stride, generator)
            change = {name: torch.randn(weights[name].shape, generator=generator) for name in rows}
            self.send(verb, change, rows)

            expected_rows = select_rows(expected, rows)
            for name, values in select_rows(change, rows).items():
                if verb == "add":
                    expected_rows[name].add_(values)
                else:
                    expected_rows[name].copy_(values)
            assert_same_bits(self.fetch(weights, rows), expected_rows)
        assert_same_bits(self.fetch(weights), expected)

        self.ask("restore")
        assert_same_bits(self.fetch(weights), weights)


StartJob = Callable[..., ScriptedGateway]
"""`start(ranks, folder, *arguments)` ends the previous job, starts a new one, and returns that job's gateway."""


@contextmanager
def job_launcher(script: str, server_command: Sequence[str]) -> Generator[StartJob]:
    """Yield a function that starts jobs, each of whose ranks runs the script's `main` in a process of its own.

    Args:
        server_command: Runs `rank_server.py`, which ends its last job and itself when its input is closed.
    """
    command = [*server_command, script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, text=True, cwd=ROOT) as server:

        def start(ranks: int, folder: Path, *arguments: object) -> ScriptedGateway:
            gateway = ScriptedGateway(folder, lambda: server.poll() is None and not (folder / "failed").exists())
            request = [ranks, str(folder), *map(str, arguments)]
            print(json.dumps(request), file=server.stdin, flush=True)
            return gateway

        yield start
