"""Runs the commands of docs/start/founder.md, and then those of volunteer.md in the founder's run."""

import json
import re
import signal
from pathlib import Path

import pytest

from swarm import events
from tests.long import LAB
from tests.pages import START_PAGES
from tests.processes.commands import LIMIT_S, run_json, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.page_reader import PageReader
from tests.unit.peers.models.architectures import write_tiny_checkpoint

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("real_model", [None, pytest.param("EleutherAI/pythia-14m", marks=LAB)], ids=["tiny", "real"])
def test_a_founder_and_a_volunteer_improve_a_model(tmp_path: Path, real_model: str | None) -> None:
    model = real_model or str(write_tiny_checkpoint("llama", tmp_path / "tiny"))
    sizes = () if real_model else ("--sequence-length=32", "--batch-size=2", "--round-seconds=1")
    with PageReader(START_PAGES / "founder.md", tmp_path, {MODEL: model}) as founder:
        founder.answer("tapestry corpus pack", {"Licence": "PSF-2.0", "Label [": "open", "Language": "en"})
        founder.answer("tapestry found", {"How many machines": "1", "How many TFLOP/s": "cpu"}, *sizes)
        server = founder.bootstrap()
        if not real_model:
            volunteer_in(founder.values["INVITE"], tmp_path / "pc")
        peer = founder.join()
        peer.wait_for(events.FirstCounted)
        peer.wait_for_round(peer.round + 3)
        assert "only one peer votes" in server.stderr
        assert "my run" in founder.run("tapestry watch")
        founder.run("tapestry page")
        assert founder.values["INVITE"] in Path("site/index.html").read_text()
        founder.run("tapestry run finish")
        assert peer.end(limit_s=3 * LIMIT_S) == 0
        assert (peer.state / "final-model").is_dir()
        scores = json.loads(founder.run("tapestry eval", "--max-tokens=4096", "--json"))
        # `eval` finds round 0 by itself only for a model from the hub.
        before = scores["round0"] if real_model else run_json("eval", model, "--text=held-out", "--max-tokens=4096")
        assert scores["loss"] < before["loss"]
        assert founder.run("tapestry sample")
        assert server.end(signal.SIGINT) == 0


def volunteer_in(invite: str, home: Path) -> None:
    home.mkdir()
    with PageReader(START_PAGES / "volunteer.md", home, {"INVITE": invite}) as volunteer:
        volunteer.run("tapestry doctor", "--listen", LOOPBACK)
        peer = volunteer.join()
        peer.wait_for(events.FirstCounted)
        assert "It trains on text that the run brings, and on none of yours." in peer.stdout
        peer.wait_for_round(peer.round + 2)
        assert re.search(r"my run: .*\n  given so far: \d+ rounds? counted", volunteer.run("tapestry status"))
        volunteer.run("tapestry pause")
        wait_for("the pause", lambda: "paused: this machine is free" in peer.stdout)
        assert str(peer.state) in volunteer.run("tapestry resume")
        wait_for("its return", lambda: len(peer.events_of(events.NodeStarted)) > 1)
        assert peer.end(signal.SIGINT) == 0
