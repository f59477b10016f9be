"""Trains with four real Tapestry peers and their server, by the manual's commands and with their defaults.

The founder states only the model, the tokens, and the number and speed of the machines. The model that
`tapestry export` writes is scored with plain transformers.
"""

import json
import math
import os
import sys
from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import mean
from typing import Any, Literal

import msgspec
import psutil
import safetensors.torch
from transformers import AutoModelForCausalLM

import swarm
from benchmarks.workers import process_group
from peers.data.byte_tokens import END, byte_tokenizer
from peers.founding.hyperparameters import round_to_two_digits
from swarm import events
from swarm.charter import files
from tests.lab.continued.peers import run_tapestry
from tests.lab.shakespeare.isolation import LIMIT_S
from tests.lab.shakespeare.measuring import (
    Meter,
    Outcome,
    Usage,
    Weights,
    run_ranks,
    score_weights,
    wait_for_all_ranks,
    weights_of,
)
from tests.lab.shakespeare.recipes import LOOP_SOURCES, NanoGpt, train
from tests.lab.shakespeare.task import LENGTH, PEERS, Task, new_model, write_config
from tests.processes.commands import (
    Peer,
    RunningCommand,
    assert_same_states,
    command_line,
    kill_all_processes,
    wait_for,
    wait_for_bootstrap,
)

_SOURCES = (*LOOP_SOURCES, "tests.lab.shakespeare.measuring", __name__, "bootstrap", "peers", "swarm")
_NAMES = ("berlin", "bonn", "kiel", "ulm")
_SERVER = Path("server")
_TRAINER = "peers.training.trainer"
_POLL_S = 0.5
_POLICY = """version = 2

[[dataset]]
name = "plays"
files = ["*.txt"]
label = "sovereign"
residency = "DE"
licence = "CC0-1.0"
language = "en"
uses = ["shared-base"]
"""


class BuiltIn(msgspec.Struct, frozen=True):
    """Four built-in trainers."""

    task: Task
    people: Literal["volunteers", "volunteers with churn", "members"]
    """Volunteers get the text from the server, and each member has a quarter of it. With churn, one volunteer starts
    after a quarter of the tokens, and another is killed after half of them."""
    options: tuple[str, ...] = ()
    """Further options of `tapestry found`."""

    sources = _SOURCES
    python = sys.executable
    library = ""

    def run(self) -> Outcome:
        self._found()
        meter = Meter()
        served = _start_server()
        peers = [self._join(name, served) for name in (_NAMES[:-1] if self._has_churn else _NAMES)]
        start_up_cpu_s = _measure_start_up(peers)
        self._train(peers, served)
        usage = meter.read()
        trainers = [pid for pid in psutil.pids() if _TRAINER in command_line(pid)]
        trainers_cpu_s = process_group.cpu_s(trainers)

        tokens = peers[0].events_of(events.RestBegan)[0].tokens
        assert_same_states(*peers)
        run_tapestry("export", peers[0].state, "--out", "model")
        loss = self.task.score(AutoModelForCausalLM.from_pretrained("model"))
        details = {
            "surviving_trainers_cpu_s": round(trainers_cpu_s, 1),
            "first_trainers_start_up_cpu_s": round(start_up_cpu_s, 1),
        }
        if self.people != "members":  # a consortium's server makes no spot checks, and has no event log
            details["spot_checks"] = len(_select(_read_events(_SERVER), events.Audited))
        return _outcome([peer.state for peer in peers], loss, tokens, usage, details)

    @property
    def _has_churn(self) -> bool:
        return self.people == "volunteers with churn"

    def _found(self) -> None:
        text, _ = self.task.split()
        if self.people == "members":
            share = math.ceil(len(text) / PEERS)
            for index, name in enumerate(_NAMES):
                folder = _write_text(Path(f"{name}-text"), text[index * share : (index + 1) * share])
                (folder / "policy.toml").write_text(_POLICY, encoding="utf-8")
            people = [f"--member={name}=DE" for name in _NAMES]
        else:
            _pack(text)
            people = ["--corpus", "packed", "--public"]

        config = write_config(Path("config.json"))
        plan = ("--tokens", self.task.tokens, "--peers", PEERS, "--tflops", _measure_tflops(config))
        arguments = ("found", "run", "--name", "Shakespeare", "--config", config, *plan, *people, *self.options)
        founding = RunningCommand(*arguments)
        assert founding.end() == 0, founding.output

    def _train(self, peers: list[Peer], served: dict[str, Any]) -> None:
        """Wait until the run rests, and add a latecomer to `peers`. The first peer stays all the time."""
        if self._has_churn:
            _wait_for_tokens(peers, self.task.tokens // 4)
            peers.append(self._join(_NAMES[-1], served))
            peers[-1].wait_for(events.StateReady)  # a run that is shortened with --tokens could end before that
            _wait_for_tokens(peers, self.task.tokens // 2)
            kill_all_processes(peers[1])

        _wait_for_tokens([peer for peer in peers if peer.is_running], self.task.tokens)
        peers[0].wait_for(events.RestBegan)

    def _join(self, name: str, served: dict[str, Any]) -> Peer:
        if self.people == "members":
            arguments = (served["invitations"][name], "--data", f"{name}-text")
        else:
            arguments = (served["invite"],)
        # The tests' environment declares every machine dedicated, whereas a volunteer's is shared by default.
        environment = {"TAPESTRY_DEDICATED": ""}
        options = ("--threads", 1, "--seed", self.task.seed, "--yes")
        return Peer(Path(name), *arguments, *options, subcommand="join", environment=environment)


class OwnLoops(msgspec.Struct, frozen=True):
    """Four copies of a script with nanoGPT's recipe, which wrap their optimizer and end after their own steps."""

    task: Task
    options: tuple[str, ...] = ()
    """Further options of `tapestry found`."""

    sources = _SOURCES
    python = sys.executable
    library = ""

    def run(self) -> Outcome:
        safetensors.torch.save_model(new_model(), "net.safetensors")
        run_tapestry("found", "run", "--name", "Shakespeare", "--open", "--adopt", "net.safetensors", *self.options)
        recipe = NanoGpt()
        steps = self.task.steps(PEERS * recipe.batch_size)

        meter = Meter()
        finals = run_ranks(partial(self._train_rank, _start_server()["invite"], recipe, steps))
        usage = meter.read()

        # The loop that has left last holds the base with everybody's steps.
        last = max(range(PEERS), key=lambda rank: finals[rank][0])
        loss = score_weights(self.task, finals[last][1])
        states = [Path(name) for name in (*_NAMES[last:], *_NAMES[:last])]
        return _outcome(states, loss, steps * PEERS * recipe.batch_size * LENGTH, usage, {"recipe": recipe})

    def _train_rank(self, invite: str, recipe: NanoGpt, steps: int, rank: int) -> tuple[int, Weights]:
        model = new_model()
        with swarm.join(invite, state=_NAMES[rank]) as run:
            optimizer = run.wrap(model, recipe.optimizer(model))
            wait_for_all_ranks()  # the whole run is so short that a few seconds' lead would matter
            train(model, optimizer, recipe, self.task.batches(rank, recipe.batch_size), steps)
        return optimizer.final_round, weights_of(model)


def _measure_tflops(config: Path) -> float:
    """Return a peer's speed as `tapestry bench` measures it, given that the peers share this machine's cores."""
    core_tflops = run_tapestry("bench", "--model", config, "--threads", 1)["tflops"]
    share_of_core = min(1.0, len(os.sched_getaffinity(0)) / PEERS)
    return round_to_two_digits(core_tflops * share_of_core)


def _write_text(folder: Path, text: bytes) -> Path:
    folder.mkdir()
    (folder / "text.txt").write_bytes(text)
    return folder


def _pack(text: bytes) -> None:
    """Pack the text into the folder `packed`, with one token for each byte."""
    tokenizer = Path("tokenizer")
    tokenizer.mkdir()
    byte_tokenizer().save(str(tokenizer / "tokenizer.json"))
    (tokenizer / "tokenizer_config.json").write_text(json.dumps({"eos_token": END}), encoding="utf-8")
    folder = _write_text(Path("text"), text)
    run_tapestry("corpus", "pack", folder, "--out", "packed", "--tokenizer", tokenizer, "--licence", "CC0-1.0")


def _start_server() -> dict[str, Any]:
    """Start the run's server, and return what it prints: the invite, or the members' invitations."""
    server = Peer(_SERVER, "--charter", "run/charter.toml", "--json", subcommand="bootstrap")
    return wait_for_bootstrap(server)


def _measure_start_up(peers: Sequence[Peer]) -> float:
    """Wait until these peers' trainers begin their first steps, and return the CPU time that each had used by then."""
    cpu_s_by_peer: dict[Peer, float] = {}

    def have_all_begun() -> bool:
        for peer in peers:
            assert peer.is_running, f"{peer.state} has ended: {peer.output}"
            if peer not in cpu_s_by_peer and peer.events_of(events.TrainerSetUp):
                cpu_s_by_peer[peer] = process_group.cpu_s([peer.child(_TRAINER)])
        return len(cpu_s_by_peer) == len(peers)

    wait_for("the trainers' first steps", have_all_begun)
    return sum(cpu_s_by_peer.values())


def _wait_for_tokens(peers: Sequence[Peer], tokens: int) -> None:
    """Wait until the run has this many tokens on record, and fail if one of these peers ends."""

    def is_reached() -> bool:
        for peer in peers:
            assert peer.is_running, f"{peer.state} has ended: {peer.output}"
        reports = (*peers[0].events_of(events.RunProgress), *peers[0].events_of(events.RestBegan))
        return any(report.tokens >= tokens for report in reports)

    wait_for(f"{tokens:,} tokens", is_reached, LIMIT_S, _POLL_S)


def _outcome(states: Sequence[Path], loss: float, tokens: int, usage: Usage, details: dict[str, Any]) -> Outcome:
    """Describe a run from its peers' state folders. The first peer must have seen all rounds."""
    logs = [_read_events(state) for state in states]
    rounds = [commit for _, commit in _select(logs[0], events.RoundCommitted) if commit.trained]
    steps_by_peer = [sum(update.steps for _, update in _select(log, events.UpdateReady)) for log in logs]
    charter_file = states[0] / "charter.toml"
    charter = files.read(charter_file).charter
    measured = {
        "rounds": len(rounds),
        "mean_contributors": round(mean(len(commit.trained) for commit in rounds), 2),
        "steps_by_peer": steps_by_peer,
        "steps_per_round": round(sum(steps_by_peer) / PEERS / len(rounds), 2),
        "delay_steps": 0.0 if charter.training.waits else round(_mean_delay_steps(logs), 2),
    }
    rules = {name: getattr(charter, name) for name in ("training", "lr_decay", "outer", "reduce", "aggregation")}
    return Outcome(
        loss=loss,
        tokens=tokens,
        usage=usage,
        averagings=len(rounds) // charter.training.fragments,
        details=details | measured | {"charter": rules},
        charter_toml=charter_file.read_text(encoding="utf-8"),
    )


def _read_events(state: Path) -> list[events.Stamped]:
    lines = (state / "events.jsonl").read_bytes().splitlines()
    return [events.decode_line(line) for line in lines if line.endswith(b"}}")]  # a killed peer leaves half a line


def _select(log: Sequence[events.Stamped], kind: type[events.Event]) -> list[tuple[float, Any]]:
    """Return the events of one kind, each after its time."""
    return [(stamped.at, stamped.event) for stamped in log if isinstance(stamped.event, kind)]


def _mean_delay_steps(logs: Sequence[Sequence[events.Stamped]]) -> float:
    """Return how many steps a trainer makes between handing over an update and taking its round's result."""
    delays: list[int] = []
    for log in logs:
        committed_s = {commit.round: at_s for at_s, commit in _select(log, events.RoundCommitted)}
        for (before_s, _), (at_s, update) in pairwise(_select(log, events.UpdateReady)):
            if update.round in committed_s:
                steps_per_s = update.steps / (at_s - before_s)
                # A trainer takes a result only when its current step has ended.
                delays.append(math.ceil((committed_s[update.round] - at_s) * steps_per_s))
    return mean(delays or [0])
