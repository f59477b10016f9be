"""Runs the commands of docs/start/founder.md, and those of docs/start/volunteer.md in the founder's run.

`PageReader` runs a page's commands in order, including those that the test does not name.

The founder's page writes some text and packs it, founds the open run "my run" on an adopted model, starts the server
and joins. It then watches the run, writes its public page to site/, changes the learning rate and finishes the run.
Finally it exports, scores and samples the model.

The volunteer's page runs `doctor`, `join`, `status`, `export`, `sample`, `pause` and `resume`.
"""

import json
import re
import signal
from pathlib import Path

import pytest

from swarm import events
from tests.command_line import tapestry
from tests.long import LAB
from tests.pages import START_PAGES
from tests.processes.commands import LIMIT_S, Peer, digests_after_round, is_alive, run_json, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.page_reader import PageReader
from tests.processes.slow_steps import SlowSteps
from tests.unit.peers.models.architectures import write_tiny_checkpoint

MODEL_ON_PAGE = "EleutherAI/pythia-14m"


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("real_model", [None, pytest.param(MODEL_ON_PAGE, marks=LAB)], ids=["tiny", "real"])
def test_a_founder_and_a_volunteer_improve_a_model(
    slow_steps: SlowSteps, tmp_path: Path, real_model: str | None
) -> None:
    if real_model:
        model = real_model
        sizes = ()
    else:
        model = str(write_tiny_checkpoint("llama", tmp_path / "tiny"))
        sizes = ("--sequence-length=32", "--batch-size=2", "--round-seconds=1", "--keep-training")

    with PageReader(START_PAGES / "founder.md", tmp_path, values={MODEL_ON_PAGE: model}) as founder:
        # Found the run, answering the commands' questions, and let a volunteer take part.
        founder.answer("tapestry corpus pack", {"Licence": "PSF-2.0", "Label:": "open", "Language": "en"})
        founder.answer("tapestry found", {"How many machines": "1", "How many TFLOP/s": "cpu"}, *sizes)
        server = founder.bootstrap()
        invite = founder.values["INVITE"]
        if not real_model:
            initial_digest = check_export_before_training(invite, adopted=Path(model))
            follow_volunteer_page(invite, home=tmp_path / "pc")

        # Train and watch.
        peer = founder.join()
        peer.wait_for(events.FirstCounted)
        with slow_steps.full_speed():
            peer.wait_for_round(peer.round + 3)
        check_exports_during_training(invite, peer)
        assert "only one peer votes" in server.stderr
        assert "my run" in founder.run("tapestry watch")
        founder.run("tapestry page")
        assert invite in Path("site/index.html").read_text()

        # Finish the run.
        founder.run("tapestry run finish")
        assert peer.end(limit_s=3 * LIMIT_S) == 0
        assert (peer.state / "final-model").is_dir()
        status = tapestry("status", peer.state)
        assert "your share: " in status
        assert "the run has finished" in status
        assert f"tapestry sample {peer.state / 'final-model'}" in status

        # The model has improved. `eval` finds the untrained model by itself only if that came from the hub.
        trained = json.loads(founder.run("tapestry eval", "--max-tokens=4096", "--json"))
        untrained = trained["round0"] if real_model else run_json("eval", model, "--text=held-out", "--max-tokens=4096")
        assert trained["loss"] < untrained["loss"]
        assert founder.run("tapestry sample")
        if not real_model:
            check_exports_after_training(invite, peer, initial_digest)

        # Without the server, an export fails and leaves no folder behind.
        assert server.end(signal.SIGINT) == 0
        assert "nobody answers" in tapestry("export", invite, "--out", "never", code=1)
        assert not list(tmp_path.glob("*never*"))


def check_export_before_training(invite: str, adopted: Path) -> str:
    """Check that the export is the adopted model, and return the digest of its state."""
    untrained = run_json("export", invite, "--out", "untrained")
    assert untrained["round"] == 0
    assert not untrained["warnings"]
    for name in ("model.safetensors", "LICENSE", "tokenizer.json"):
        assert Path("untrained", name).read_bytes() == (adopted / name).read_bytes()
    return untrained["state_digest"]


def check_exports_during_training(invite: str, peer: Peer) -> None:
    """Check that the invite and a state folder both give a current, committed state, without disturbing the peer."""
    for out, source in (("by-invite", invite), ("by-folder", peer.state)):
        round_before_export = peer.round
        exported = run_json("export", source, "--out", out)
        peer.wait_for_round(exported["round"] + 1)
        assert exported["round"] >= round_before_export
        assert digests_after_round(exported["round"], peer) == {exported["state_digest"]}

    assert run_json("sample", invite, "The river", "--max-tokens", 4)["tokens"]
    assert not peer.events_of(events.FrameRefused)
    assert not peer.events_of(events.PeerLost)


def check_exports_after_training(invite: str, peer: Peer, initial_digest: str) -> None:
    """Check that the latest round and round 0 are both still available after the peer has left."""
    text = ("--text=held-out", "--max-tokens=512")
    scores = run_json("eval", invite, *text)
    assert scores["loss"] < scores["round0"]["loss"]
    assert run_json("eval", peer.state, *text)["round0"] == scores["round0"]
    assert run_json("export", invite, "--out", "latest")["round"] >= peer.round
    assert run_json("export", invite, "--out", "round-0", "--round", 0)["state_digest"] == initial_digest


def follow_volunteer_page(invite: str, home: Path) -> None:
    home.mkdir()
    with PageReader(START_PAGES / "volunteer.md", home, values={"INVITE": invite}) as volunteer:
        volunteer.run("tapestry doctor", "--listen", LOOPBACK)
        peer = volunteer.join()
        peer.wait_for(events.FirstCounted)
        assert "It trains on text that the run brings, and on none of yours." in peer.stdout

        peer.wait_for_round(peer.round + 2)
        status = volunteer.run("tapestry status")
        assert re.search(r"my run: .*\n  given so far: \d+ rounds? counted", status)

        trainer_pid = peer.child("peers.training.trainer")
        volunteer.run("tapestry pause")
        assert not is_alive(trainer_pid)
        wait_for("the pause", lambda: "paused: this machine is free" in peer.stdout)
        assert str(peer.state) in volunteer.run("tapestry resume")
        wait_for("a second start of the node", lambda: len(peer.events_of(events.NodeStarted)) > 1)
        assert peer.end(signal.SIGINT) == 0
