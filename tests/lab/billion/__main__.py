"""Measures time and memory for a billion parameters on small machines: `make lab NAME=billion`.

    corpus pack, found      a llama with AdamW and a tiny batch; `found` chooses codec, fragments and outer step
    bootstrap               an auxiliary peer with --memory-gb 2
    join                    a training peer on the CPU with --memory-gb 10; it trains two rounds, and leaves
    export                  by invite; transformers loads the model

Exits with 1 if a stage fails, or if a peer takes more anonymous and shared memory than it was given.
"""

import argparse
import json
import math
import random
import shutil
import signal
import string
import sys
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.harness import available_memory_bytes, current_commit, fingerprint, print_progress, to_json
from peers.machine.needs import needs_of
from peers.machine.trainer_memory import TrainerSetup
from swarm import events
from swarm.charter import files
from swarm.charter.manifest import Charter
from tests.lab.billion.watch import Watch
from tests.processes.commands import Peer, RunningCommand, digests_by_round, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import write_labelled_text

BARS_GB = {"bootstrap": 2, "join": 10}
ROUNDS = 2
_LIMIT_S = 900.0
"""The time limit for each stage."""
_MIN_FREE_BYTES = 10**9
"""With less free memory or disk the lab ends itself. Otherwise the kernel would kill some process."""
_LARGE_BYTES = 5 * 10**8
_VOCABULARY = 32_000
_LOADS = """
import sys, torch, transformers
model, found = transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1], output_loading_info=True)
assert not any(found.values()), found
tokens = torch.arange(8)[None]
with torch.no_grad():
    print(model.num_parameters(), model(tokens, labels=tokens).loss.item())
"""


def config_of(parameters: float) -> dict[str, object]:
    """Return the config of a llama with at least this many parameters. At a billion it is as wide as TinyLlama."""
    width = 2048 if parameters >= 5e8 else 256
    inner = 11 * width // 4
    key_width = width // 8
    layer = 2 * width * (width + key_width) + 3 * width * inner
    return {
        "model_type": "llama",
        "vocab_size": _VOCABULARY,
        "hidden_size": width,
        "intermediate_size": inner,
        "num_hidden_layers": max(1, math.ceil((parameters - 2 * _VOCABULARY * width) / layer)),
        "num_attention_heads": width // 32,
        "num_key_value_heads": key_width // 32,
        "max_position_embeddings": 2048,
        "tie_word_embeddings": False,
    }


def _write_text(folder: Path) -> Path:
    """A labelled folder with enough different words for the whole vocabulary."""
    letters = random.Random(0)
    lexicon = ["".join(letters.choices(string.ascii_lowercase, k=6)) for _ in range(_VOCABULARY)]
    (write_labelled_text(folder, "") / "text.txt").write_text(" ".join(letters.choices(lexicon, k=4 * _VOCABULARY)))
    return folder


class Lab:
    """Runs the commands in one folder, and measures each."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self._charter = folder / "run" / "charter.toml"
        self._stage = ""
        self._peers: list[Peer] = []
        self.watches: dict[str, Watch] = {}
        self.seconds: dict[str, float] = {}

    def found(self, parameters: float, round_s: float) -> Charter:
        folder = self._folder
        (folder / "model.json").write_text(json.dumps(config_of(parameters)))
        text = _write_text(folder / "text")
        self._run_to_end(
            RunningCommand("corpus", "pack", text, "--out", folder / "packed", "--vocabulary", _VOCABULARY)
        )
        with self._timed("found"):
            argv = ("--name", "billion", "--open", "--corpus", folder / "packed", "--config", folder / "model.json")
            recipe = ("--inner-optimizer", "adamw", "--batch-size", 1, "--sequence-length", 32, "--tokens", "1M")
            founding = RunningCommand("found", folder / "run", *argv, *recipe, "--round-seconds", round_s)
            self._run_to_end(self._watch("found", founding))
        return files.read(self._charter).charter

    def serve(self) -> tuple[Peer, str]:
        """Start the auxiliary peer, and return it with its invite."""
        with self._timed("the server starts"):
            server = self._start_peer("bootstrap", "--charter", self._charter, "--json")
            self._wait(lambda: "\n" in server.stdout)
        entrance = json.loads(server.stdout)
        assert entrance["auxiliary"], server.stderr
        return server, entrance["invite"]

    def train(self, invite: str) -> Peer:
        """Let a peer train for `ROUNDS` rounds and leave, and return it."""
        with self._timed("the state is downloaded"):
            peer = self._start_peer("join", invite, "--yes", "--device", "cpu")
            self._wait(lambda: bool(peer.events_of(events.StateReady)))
        for number in range(1, ROUNDS + 1):
            with self._timed(f"round {number}"):
                self._wait(lambda number=number: len(_rounds_trained_by(peer)) >= number)
        with self._timed("the peer leaves"):
            self._peers.remove(peer)
            peer.process.send_signal(signal.SIGINT)
            self._run_to_end(peer)
        print_progress(peer.stdout + peer.stderr)
        for path in peer.state.rglob("*"):  # the export needs the disk space of the large files
            if path.is_file() and path.stat().st_size > _LARGE_BYTES:
                print_progress(f"it has left {path.relative_to(peer.state)}, {path.stat().st_size / 1e9:.2f} GB")
                path.unlink()
        return peer

    def export(self, invite: str) -> tuple[dict[str, Any], int, float]:
        """Return the JSON document of `export`, and the model's parameter count and loss in transformers."""
        out = self._folder / "model"
        with self._timed("export"):
            output = self._run_to_end(self._watch("export", RunningCommand("export", invite, "--out", out, "--json")))
        parameters, loss = self._run_to_end(RunningCommand("-c", _LOADS, out, command=(sys.executable,))).split()
        return json.loads(output), int(parameters), float(loss)

    def _start_peer(self, command: str, *argv: object) -> Peer:
        more = ("--listen", LOOPBACK, "--memory-gb", BARS_GB[command])
        self._peers.append(self._watch(command, Peer(self._folder / command, *argv, *more, subcommand=command)))
        return self._peers[-1]

    def _watch[R: RunningCommand](self, name: str, running: R) -> R:
        self._stack.callback(running.kill)
        self.watches[name] = Watch(running.pid, self._stage)
        self._stack.callback(self.watches[name].end)
        return running

    def _run_to_end(self, running: RunningCommand) -> str:
        self._wait(lambda: not running.is_running)
        assert running.end() == 0, running.stdout[-3000:] + running.stderr[-3000:]
        return running.stdout

    def _wait(self, is_there: Callable[[], bool]) -> None:
        """Wait for a condition, and fail early if a peer has ended or the machine is running out of memory or disk."""

        def look() -> bool:
            free_bytes = min(available_memory_bytes(), shutil.disk_usage(self._folder).free)
            assert free_bytes > _MIN_FREE_BYTES, "this machine runs out of memory or disk: try fewer --parameters"
            for peer in self._peers:
                assert peer.is_running, peer.stdout[-3000:] + peer.stderr[-3000:]
            return is_there()

        wait_for(self._stage, look, _LIMIT_S)

    @contextmanager
    def _timed(self, stage: str) -> Generator[None]:
        self._stage = stage
        began_s = time.monotonic()
        for watch in self.watches.values():
            watch.stage = stage
        yield
        self.seconds[stage] = round(time.monotonic() - began_s, 1)
        peaks = ", ".join(f"{name} {watch.used.peak_bytes / 1e9:.2f} GB" for name, watch in self.watches.items())
        print_progress(f"{stage}: {self.seconds[stage]:.0f} s; peaks so far: {peaks}")


def _rounds_trained_by(peer: Peer) -> list[events.RoundCommitted]:
    return [event for event in peer.events_of(events.RoundCommitted) if peer.id in event.trained]


def _predict_needs(charter: Charter, command: str) -> dict[str, object]:
    needs = needs_of(charter, TrainerSetup(has_trainer=command == "join", memory_bytes=BARS_GB[command] * 10**9))
    return {"bar_bytes": BARS_GB[command] * 10**9, "predicted_bytes": needs.memory_bytes, "placement": needs.placement}


def measure(folder: Path, parameters: float, round_s: float) -> dict[str, Any]:
    """Run all stages in `folder`, and return their figures. Raises AssertionError if a stage fails."""
    with ExitStack() as stack:
        lab = Lab(folder, stack)
        charter = lab.found(parameters, round_s)
        server, invite = lab.serve()
        trainer = lab.train(invite)
        exported, loaded, loss = lab.export(invite)
        digests = digests_by_round(server, trainer)
    assert all(len(round_digests) == 1 for round_digests in digests.values()), digests
    assert exported["round"] >= ROUNDS, (exported, digests)
    assert exported["state_digest"] in digests[max(digests)], (exported, digests)
    assert loaded == charter.model.parameters >= parameters, (loaded, loss)
    assert math.isfinite(loss), (loaded, loss)
    commands = {name: msgspec.to_builtins(watch.used) for name, watch in lab.watches.items()}
    for name in BARS_GB:
        commands[name] |= _predict_needs(charter, name)
    return {
        "parameters": loaded,
        "codec": charter.reduce.codec,
        "fragments": charter.training.fragments,
        "outer": charter.outer,
        "round_seconds": round_s,
        "rung": trainer.events_of(events.TrainerSetUp)[-1].rung,
        "rounds_trained": len(_rounds_trained_by(trainer)),
        "commands": commands,
        "seconds": lab.seconds,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parameters", type=float, default=1e9, help="at least this many; 2e7 takes a minute")
    parser.add_argument("--round-seconds", type=float, default=20.0)
    parser.add_argument("--folder", type=Path, help="needs 40 bytes of disk a parameter; not in memory")
    parser.add_argument("--out", type=Path, help="the result file")
    options = parser.parse_args()
    current_commit()  # the code may change meanwhile
    head = {"command": "python -m tests.lab.billion", "machine": fingerprint()}
    with tempfile.TemporaryDirectory(dir=options.folder, prefix="tapestry-billion-") as name:
        document = head | measure(Path(name), options.parameters, options.round_seconds)
    text = to_json(document)
    print(text)
    if options.out is not None:
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(text + "\n")
    sys.exit(any(document["commands"][name]["peak_bytes"] > gb * 1e9 for name, gb in BARS_GB.items()))


if __name__ == "__main__":
    main()
