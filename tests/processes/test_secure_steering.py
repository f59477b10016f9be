"""Tests that three members can steer a run with secure sums, from the charter to the final model.

Each change needs the signatures of all three. Berlin trains with differential privacy, and the others have stand-in
trainers. test_tutorial.py shows that a model learns under secure sums.
"""

from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from swarm import events
from tests.processes.charters import issue_passport, new_key, write_model_config
from tests.processes.commands import (
    STAND_IN_TRAINER,
    Peer,
    arguments_of,
    digests_by_round,
    run_json,
    wait_for_bootstrap,
)
from tests.processes.member_texts import COUNTRIES, PRIVATE, write_member_text
from tests.processes.slow_steps import SlowSteps
from tests.processes.starting import start_bootstrap, start_join

AUXILIARY = "helper"
"""A second peer of Berlin, which has no trainer."""
AUXILIARY_OPTIONS = ("--no-trainer", "--checkpoints", 1000)
"""Rounds continue while members sign a rollback, so its checkpoint must be kept however fast they are."""
INNER_STEPS = 4


class Consortium:
    """A running consortium with a tiny model, in the current folder. Each member is its own region."""

    def __init__(self, cleanup: ExitStack) -> None:
        write_charter_and_passports()
        server = start_bootstrap(cleanup, Path("server").absolute(), "charter.toml", "--json")
        self.invite = wait_for_bootstrap(server)["invite"]

        self.peers: dict[str, Peer] = {}
        for name in (AUXILIARY, *COUNTRIES):
            credentials = ("--identity", f"{name}-peer.key", "--passport", f"{name}.pass")
            options = AUXILIARY_OPTIONS if name == AUXILIARY else ("--data", write_member_text(name))
            if name not in (AUXILIARY, PRIVATE):
                options += STAND_IN_TRAINER
            self.peers[name] = start_join(cleanup, Path(name).absolute(), self.invite, *credentials, *options)

    def agree_on(self, action: str, *options: object) -> dict[str, Any]:
        """Propose `tapestry run ACTION` as one member, sign it as the others, and return the last signer's report."""
        proposer, *other_members = COUNTRIES
        report = run_json("run", action, self.invite, "--identity", f"{proposer}.key", *options)
        for signatures, name in enumerate(other_members, start=1):
            assert report["missing_signatures"] == len(COUNTRIES) - signatures
            report = run_json(*arguments_of(report["next"], KEY=f"{name}.key"))
        assert report["in_force"]
        return report


def write_charter_and_passports() -> None:
    """Write charter.toml, NAME.key for each member, and NAME-peer.key and NAME.pass for each peer."""
    options: list[object] = ["--name", "reference", "--config", write_model_config(Path())]
    options += ["--aggregation", "secure_sum", "--mask-across-regions"]
    options += ["--inner-steps", INNER_STEPS, "--batch-size", 2, "--sequence-length", 32]
    peer_ids = {name: new_key(f"{name}-peer.key") for name in (AUXILIARY, *COUNTRIES)}
    for name, country in COUNTRIES.items():
        member_id = new_key(f"{name}.key")
        options += [f"--region={name}={country}", f"--member={name}={member_id}", f"--genesis={name}={peer_ids[name]}"]
    run_json("charter", "new", "charter.toml", *options)

    for name in COUNTRIES:
        run_json("charter", "sign", "charter.toml", "--identity", f"{name}.key")
    for name, peer_id in peer_ids.items():
        member = "berlin" if name == AUXILIARY else name
        issue_passport(
            f"{name}.pass",
            charter="charter.toml",
            member_key=f"{member}.key",
            peer_id=peer_id,
            country=COUNTRIES[member],
        )


@pytest.mark.timeout(900)
@pytest.mark.usefixtures("in_tmp_path")
def test_members_raise_the_rate_roll_back_finish_and_export_one_model(
    slow_steps: SlowSteps, cleanup: ExitStack
) -> None:
    slow_steps.set_delay(0.2)
    run = Consortium(cleanup)
    peers = list(run.peers.values())
    private_peer = run.peers[PRIVATE]
    early_round = run.peers[AUXILIARY].wait_for(events.CheckpointSaved, lambda event: event.round > 0).round

    # Raise the learning rate.
    change = run.agree_on("set", "--inner-lr", 0.004)
    assert change["changes"] == {"training.inner_lr": {"old": 0.002, "new": 0.004}}
    for peer in peers:
        peer.wait_for_round(change["from_round"])
    digests_before_rollback = digests_by_round(*peers)

    # Roll back to a round before that change.
    rollback = run.agree_on("rollback", "--round", early_round)
    assert rollback["round"] == early_round
    assert rollback["committed"] > early_round
    assert rollback["lost_tokens"] > 0
    for peer in peers:
        assert peer.wait_for(events.ChainSwitched).fork_round == early_round

    # Finish. The new rate and the finish are two epochs of the rules, so the rollback has not undone the former.
    last_round = run.agree_on("finish", "--rounds", 3)["last_round"]
    for peer in peers:
        assert peer.end() == 0, peer.stderr
        assert f"the final model, of round {last_round}, is verified" in peer.output
        assert peer.events_of(events.RulesInForce)[-1].epoch == 2

    # Every peer's final model and export are the same new model.
    final_digest = private_peer.events_of(events.RoundCommitted)[-1].state_digest
    assert {final_digest} not in digests_before_rollback.values()
    final_weights = (private_peer.state / "final-model/model.safetensors").read_bytes()
    for name, peer in run.peers.items():
        exported = run_json("export", peer.state, "--out", f"{name}-model")
        assert exported["round"] == last_round
        assert exported["state_digest"] == final_digest
        assert Path(f"{name}-model/model.safetensors").read_bytes() == final_weights
        assert (peer.state / "final-model/model.safetensors").read_bytes() == final_weights

    # Every round has summed three masked updates.
    for name in COUNTRIES:
        commits = run.peers[name].events_of(events.RoundCommitted)
        assert {len(event.trained) for event in commits} == {3}
        assert {event.crossed for event in commits} == {"masked"}
        run_json("audit", "verify", run.peers[name].state)

    # The rollback gives no privacy budget back: the account grows even where the round numbers repeat.
    consecutive_spendings = list(pairwise(private_peer.events_of(events.PrivacySpent)))
    assert any(later.round <= earlier.round for earlier, later in consecutive_spendings)
    for earlier, later in consecutive_spendings:
        assert later.epsilon > earlier.epsilon
        assert later.steps >= earlier.steps + INNER_STEPS
