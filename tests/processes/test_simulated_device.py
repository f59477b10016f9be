"""A whole `tapestry join` on accelerators, which are simulated (tests/simulated_device)."""

import signal
from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest

from swarm import events
from swarm.charter.signing import run_id
from swarm.net.invite import Invite, encode
from tests.long import LAB
from tests.processes.commands import Peer, digests_by_round
from tests.processes.conftest import LOOPBACK, Bootstrap, Fleet
from tests.processes.credentials import TINY_MODEL, TRAINING, Credentials
from tests.simulated_device import KIND, Card, Machine


def test_peers_in_bf16_and_in_fp16_train_one_model_and_outlast_a_game(tmp_path: Path) -> None:
    credentials = Credentials(tmp_path / "papers")
    with ExitStack() as stack:
        bootstrap = Bootstrap(credentials, tmp_path / "bootstrap")
        stack.callback(bootstrap.kill)
        invite = encode(Invite(credentials.run_id, (bootstrap.start(),)))
        peers: dict[str, Peer] = {}
        machines: dict[str, Machine] = {}
        for name, precision in (("ada", "bf16"), ("bo", "fp16")):
            card = Card(precisions=(precision,))
            machine = machines[precision] = Machine(tmp_path / precision, [card], starts_like_cuda=True)
            argv = (invite, *credentials.of(name).options(), "--listen", LOOPBACK)
            peers[precision] = Peer(tmp_path / name, *argv, subcommand="join", environment=machine.environment)
            stack.callback(peers[precision].kill)
        both = {credentials.peers[name].peer_id for name in ("ada", "bo")}
        for precision, peer in peers.items():
            peer.wait_for(events.RoundCommitted, lambda event: event.round > 2 and both <= set(event.contributors))
            assert {(each.device, each.precision) for each in peer.events_of(events.TrainerSetUp)} == {
                (KIND, precision)
            }
            first = peer.events_of(events.UpdateReady)[0].loss
            peer.wait_for(events.UpdateReady, lambda event, first=first: event.loss < first - 0.2)
            assert not peer.events_of(events.StepsSkipped)
        gamer = peers["bf16"]
        machine = machines["bf16"]
        before = gamer.round
        machine.fill(Card().memory_bytes)
        gamer.wait_for(events.Note, lambda note: "the trainer waits" in note.text and "programs hold" in note.text)
        gamer.wait_for(events.RoundCommitted, lambda event: gamer.id not in event.contributors and event.round > before)
        machine.fill(0)
        gamer.wait_for(events.Note, lambda note: "has memory again" in note.text)
        back = gamer.round
        gamer.wait_for(events.RoundCommitted, lambda event: gamer.id in event.contributors and event.round > back)
        assert "the trainer waits" in gamer.stdout
        assert all(len(each) == 1 for each in digests_by_round(*peers.values()).values())
        for peer in peers.values():
            peer.process.send_signal(signal.SIGINT)
        for peer in peers.values():
            assert peer.end() == 0, peer.stderr
            assert (peer.state / "shared-base" / "model.safetensors").exists()


def test_a_peer_whose_driver_breaks_names_the_remedy_and_trains_again_after_it(tmp_path: Path) -> None:
    credentials = Credentials(tmp_path / "papers")
    alone = msgspec.structs.replace(credentials.charter.genesis, peers=(credentials.peers["ada"].peer_id,))
    credentials.charter = msgspec.structs.replace(credentials.charter, genesis=alone)
    credentials.run_id = run_id(credentials.charter)
    credentials.sign(credentials.charter, credentials.charter_path)
    machine = Machine(tmp_path)
    with ExitStack() as stack:
        bootstrap = Bootstrap(credentials, tmp_path / "bootstrap")
        stack.callback(bootstrap.kill)
        argv = (*credentials.of("ada").options(), "--join", bootstrap.start(), "--listen", LOOPBACK)
        first = Peer(tmp_path / "ada", *argv, environment=machine.environment)
        stack.callback(first.kill)
        first.wait_for(events.RoundCommitted, lambda event: first.id in event.contributors)
        machine.break_driver()
        assert first.end() == 1
        message = " ".join(first.stderr.split())
        assert "driver has stopped working" in message
        assert "restart the machine" in message

        machine.fill(0)
        last_round = first.round
        second = Peer(tmp_path / "ada", *argv, environment=machine.environment)
        stack.callback(second.kill)
        second.wait_for(
            events.RoundCommitted, lambda event: event.round > last_round and second.id in event.contributors
        )


def test_peers_on_all_memory_modes_commit_one_base_and_one_restarts_on_another(tmp_path: Path) -> None:
    credentials = Credentials(tmp_path / "papers")
    machine = Machine(tmp_path, [Card(pinnable_bytes=0)])
    with ExitStack() as stack:
        bootstrap = Bootstrap(credentials, tmp_path / "bootstrap")
        stack.callback(bootstrap.kill)

        def start(name: str, memory_mode: str) -> Peer:
            argv = (
                *credentials.of(name).options(),
                "--join",
                bootstrap.start(),
                "--listen",
                LOOPBACK,
                "--memory-mode",
                memory_mode,
            )
            peer = Peer(tmp_path / name, *argv, environment=machine.environment if memory_mode == "streamed" else None)
            stack.callback(peer.kill)
            return peer

        def await_round_of_all(peers: list[Peer], after: int) -> None:
            three = {credentials.peers[name].peer_id for name in credentials.members}
            for peer in peers:
                peer.wait_for(
                    events.RoundCommitted, lambda made: made.round > after and three <= set(made.contributors)
                )

        modes = {"ada": "float32", "bo": "lean", "cy": "streamed"}
        ada, bo, cy = peers = [start(name, memory_mode) for name, memory_mode in modes.items()]
        await_round_of_all(peers, 2)
        for peer, memory_mode in zip(peers, modes.values(), strict=True):
            assert {each.rung for each in peer.events_of(events.TrainerSetUp)} == {memory_mode}
            assert f"in {memory_mode} mode, as asked" in peer.stdout
        assert "pinned memory was refused" in cy.stdout
        assert cy.end(signal.SIGINT) == 0, cy.stderr
        again = start("cy", "float32")
        await_round_of_all([ada, bo, again], cy.round + 1)
        (set_up,) = again.events_of(events.TrainerSetUp)
        assert set_up.rung == "float32"
        assert "the inner optimizer resumes from round" in set_up.reason
        untrained = min((peer.events_of(events.UpdateReady)[0] for peer in peers), key=lambda made: made.round)
        assert again.events_of(events.UpdateReady)[-1].loss < untrained.loss
        assert all(len(each) == 1 for each in digests_by_round(*peers, again).values())


@LAB
@pytest.mark.parametrize("split", ["parts", "whole"])
def test_a_peer_on_unequal_cards_outlasts_a_game_on_one(split: str, tmp_path: Path) -> None:
    """The game runs before the peer starts, and again later. Rounds are timed, and nobody waits for a base."""
    training = msgspec.structs.replace(TRAINING, batch_size=4, waits=False, fragments=2, round_seconds=2.0)
    credentials = Credentials(tmp_path / "papers", model=TINY_MODEL | {"vocab_size": 4096}, training=training)
    old = Card(name="Old", memory_bytes=2**32, precisions=("fp16",))
    machine = Machine(tmp_path, [Card(name="New"), old], starts_like_cuda=True)
    with ExitStack() as stack:
        fleet = Fleet(credentials, Bootstrap(credentials, tmp_path / "bootstrap"), tmp_path / "crew", stand_ins=("bo",))
        stack.callback(fleet.bootstrap.kill)
        stack.callback(fleet.end)
        fleet.start("bo")
        machine.fill(old.memory_bytes, card=1)
        argv = (
            *credentials.of("ada").options(),
            "--join",
            fleet.bootstrap.start(),
            "--listen",
            LOOPBACK,
            "--split",
            split,
        )
        peer = fleet.peers["ada"] = Peer(tmp_path / "ada", *argv, "--anyway", environment=machine.environment)
        for why in ("all of the accelerator's memory", "does not fit into the memory of New / Old"):
            machine.fill(old.memory_bytes, card=1)
            peer.wait_for(events.Note, lambda note, why=why: "the trainer waits" in note.text and why in note.text)
            machine.fill(0, card=1)
            later = peer.round + 2
            made = peer.wait_for(events.UpdateReady, lambda event, later=later: event.round > later and event.tokens)
            peer.wait_for_round(made.round)
        last = peer.events_of(events.TrainerSetUp)[-1]
        assert (last.precision, last.memory_bytes, last.micro_batch) == ("fp16", old.memory_bytes, 2)
        assert all(len(each) == 1 for each in digests_by_round(peer, fleet["bo"]).values())
        assert peer.end(signal.SIGINT) == 0, peer.stderr
