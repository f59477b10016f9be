"""A second server joins by the printed line, and the run outlives the first."""

import json
import re
import shlex
from contextlib import ExitStack
from pathlib import Path

from swarm import events
from swarm.net.invite import decode
from tests.processes.commands import STAND_IN_TRAINER, Peer, digests_by_round, run_json, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL, write_labelled_text


def printed(peer: Peer, pattern: str) -> str:
    wait_for(pattern, lambda: not peer.is_running or bool(re.search(pattern, peer.stdout + peer.stderr)))
    assert peer.is_running, peer.stderr
    return re.findall(pattern, peer.stdout + peer.stderr)[0]


def test_second_server_serves_state_text_and_a_rollback_after_the_first_dies(tmp_path: Path) -> None:
    text = write_labelled_text(tmp_path / "text", "ada")
    key = str(tmp_path / "run-founder.key")
    run_json("corpus", "pack", text, "--out", tmp_path / "packed")
    (tmp_path / "model.json").write_text(json.dumps(TINY_MODEL | {"max_position_embeddings": 256}))
    model = ("--config", tmp_path / "model.json", "--sequence-length", 32, "--round-seconds", 1)
    made = run_json("found", tmp_path / "run", "--name", "x", "--open", "--corpus", tmp_path / "packed", *model)
    with ExitStack() as stack:

        def start(name: str, line: str, *more: object) -> Peer:
            _, command, *argv = shlex.split(line)
            peer = Peer(tmp_path / name, *argv, *more, "--listen", LOOPBACK, subcommand=command)
            stack.callback(peer.kill)
            return peer

        first = start("first", made["next"])
        old = printed(first, r"tapestry join (\w+)\n")
        # The third voter has text of its own, so it can give no shard.
        ada = start("ada", f"tapestry join {old}", "--data", text, *STAND_IN_TRAINER)
        second = start("second", printed(first, r"(tapestry bootstrap .*)\n"))
        first.wait_for(events.CheckpointSaved, lambda event: event.round > 0)
        first.wait_for_round(first.round + 1)
        run_json(*(key if word == "KEY" else word for word in printed(second, r"tapestry (admit .*)\n").split()))
        for message in (
            "has all of corpus",
            "copied the checkpoint of round [1-9]",
            "copied the checkpoint of round 0",
        ):
            printed(second, message)
        second.wait_for(events.VotersChanged, lambda event: len(event.voters) == 3)
        assert second.events_of(events.NodeStarted)[0].member == "founder"

        invite = printed(first, r"online:\ntapestry join (\w+)\n")
        assert decode(invite).addresses == (first.address, second.address)
        assert decode(printed(second, r"tapestry join (\w+)\n")).addresses == (second.address, first.address)
        for source in (first.state, old):
            run_json("page", source, "--out", tmp_path / "page", "--state", tmp_path / "page-state")
            assert json.loads((tmp_path / "page/page.json").read_text())["invite"] == invite

        first.kill()
        bo = start("bo", f"tapestry join {invite}")
        bo.wait_for(events.StateReady)
        if second.events_of(events.VotersChanged)[-1].voters == (first.id,):
            # On a busy machine a peer can miss the last round before the kill, which leaves a single voter.
            run_json("run", "recover", invite, "--identity", key)
        bo.wait_for(events.FirstCounted)
        bo.wait_for(events.ShardReady)
        assert all(len(found) == 1 for found in digests_by_round(second, ada, bo).values())

        ada.kill()  # the only other peer that has seen round 0
        run_json("run", "rollback", invite, "--identity", key, "--round", 0)
        bo.wait_for(events.RolledBack, lambda event: event.round == 0)
