"""Three members steer a run under secure sums, from the charter to the final model. One of them trains privately."""

import json
import shlex
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from swarm import events
from tests.processes.commands import Peer, digests_by_round, run_json, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL
from tests.processes.member_texts import COUNTRIES, PRIVATE, write_member_text

AUXILIARY = "helper"
"""A second machine of Berlin, without a trainer."""
STEPS = 4
_KEEPING = ("--no-trainer", "--checkpoints", 1000)
"""Rounds continue while members sign a rollback, so its checkpoint must be kept however fast they are."""


class Consortium:
    """The run of docs/start/consortium.md with a tiny model, in the current folder. Each member is its own region."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._write_credentials()
        self.invite = wait_for_bootstrap(self._start("server", "bootstrap", "--charter", "charter.toml", "--json"))[
            "invite"
        ]
        self.peers: dict[str, Peer] = {}
        for name in (AUXILIARY, *COUNTRIES):
            work = _KEEPING if name == AUXILIARY else ("--data", write_member_text(name))
            credentials = ("--identity", f"{name}-peer.key", "--passport", f"{name}.pass")
            self.peers[name] = self._start(name, "join", self.invite, *credentials, *work)

    def agree(self, command: str, *words: object) -> dict[str, Any]:
        """One member proposes, and the others type the printed line. Returns the last signer's document."""
        first, *others = COUNTRIES
        result = run_json("run", command, self.invite, "--identity", f"{first}.key", *words)
        for signed, name in enumerate(others, start=1):
            assert result["missing_signatures"] == len(COUNTRIES) - signed
            result = run_json(*(f"{name}.key" if word == "KEY" else word for word in shlex.split(result["next"])[1:]))
        assert result["in_force"]
        return result

    def _write_credentials(self) -> None:
        Path("model.json").write_text(json.dumps(TINY_MODEL))
        argv: list[object] = ["--config", "model.json", "--aggregation", "secure_sum", "--mask-across-regions"]
        argv += ["--inner-steps", STEPS, "--batch-size", 2, "--sequence-length", 32]
        ids = {name: run_json("keys", "new", f"{name}-peer.key")["peer_id"] for name in (AUXILIARY, *COUNTRIES)}
        for name, country in COUNTRIES.items():
            member = run_json("keys", "new", f"{name}.key")["peer_id"]
            argv += [f"--region={name}={country}", f"--member={name}={member}", f"--genesis={name}={ids[name]}"]
        run_json("charter", "new", "charter.toml", "--name", "reference", *argv)
        for name in COUNTRIES:
            run_json("charter", "sign", "charter.toml", "--identity", f"{name}.key")
        for name, peer_id in ids.items():
            issuer = "berlin" if name == AUXILIARY else name
            whose = ("--identity", f"{issuer}.key", "--peer", peer_id, "--jurisdiction", COUNTRIES[issuer])
            run_json("passport", "issue", f"{name}.pass", "--charter", "charter.toml", *whose)

    def _start(self, name: str, command: str, *words: object) -> Peer:
        peer = Peer(Path(name).absolute(), *words, "--listen", LOOPBACK, subcommand=command)
        self._stack.callback(peer.kill)
        return peer


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Consortium]:
    monkeypatch.chdir(tmp_path)  # proposals are written into the current folder
    with ExitStack() as stack:
        yield Consortium(stack)


@pytest.mark.timeout(900)
def test_members_raise_the_rate_roll_back_finish_and_export_one_model(run: Consortium) -> None:
    trainers = [run.peers[name] for name in COUNTRIES]
    private = run.peers[PRIVATE]
    peers = list(run.peers.values())
    past = run.peers[AUXILIARY].wait_for(events.CheckpointSaved, lambda event: event.round > 0).round

    raised = run.agree("set", "--inner-lr", 0.004)
    assert raised["changes"] == {"training.inner_lr": {"old": 0.002, "new": 0.004}}
    for peer in peers:
        peer.wait_for_round(raised["from_round"])
    given_up = digests_by_round(*peers)

    back = run.agree("rollback", "--round", past)
    assert back["round"] == past < back["committed"]
    assert back["lost_tokens"] > 0
    for peer in peers:
        assert peer.wait_for(events.ChainSwitched).fork_round == past

    last = run.agree("finish", "--rounds", 3)["last_round"]
    for peer in peers:
        assert peer.end() == 0, peer.stderr
        assert f"the final model, of round {last}, is verified" in peer.stdout + peer.stderr
        assert peer.events_of(events.RulesInForce)[-1].epoch == 2, "the rollback has left the new rate in force"

    exported = [run_json("export", peer.state, "--out", f"{peer.state.name}-model") for peer in peers]
    final = private.events_of(events.RoundCommitted)[-1].state_digest
    assert {(each["round"], each["state_digest"]) for each in exported} == {(last, final)}
    assert {final} not in given_up.values()
    folders = [folder for peer in peers for folder in (peer.state / "final-model", Path(f"{peer.state.name}-model"))]
    assert len({(folder / "model.safetensors").read_bytes() for folder in folders}) == 1

    for peer in trainers:
        assert {(len(each.trained), each.crossed) for each in peer.events_of(events.RoundCommitted)} == {(3, "masked")}
        run_json("audit", "verify", peer.state)
    losses = [event.loss for event in run.peers["paris"].events_of(events.HeldOutLoss)]
    assert losses[-1] < losses[0] - 1

    spent = private.events_of(events.PrivacySpent)
    assert any(later.round <= earlier.round for earlier, later in pairwise(spent)), "no round was made twice"
    for earlier, later in pairwise(spent):
        assert later.epsilon > earlier.epsilon
        assert later.steps >= earlier.steps + STEPS
