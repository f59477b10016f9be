"""A real peer with text of its own mixes in the run's replay corpus, and follows an amendment that replaces it."""

import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm.corpora import mailbox
from swarm.sandbox.start import SCRATCH_NAME
from swarm.sovereignty.sessions import read_sessions
from tests.processes.charters import write_model_config
from tests.processes.commands import run_json, wait_for, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_join, start_printed_command


@pytest.mark.usefixtures("slow_steps", "in_tmp_path")
def test_a_peer_with_its_own_text_replays_and_records_the_corpus_in_force(cleanup: ExitStack, tmp_path: Path) -> None:
    for name, options in (("first", ()), ("second", ("--tokenizer", "packed-first/tokenizer"))):
        run_json("corpus", "pack", write_labelled_text(tmp_path / name, name), "--out", f"packed-{name}", *options)
    config = write_model_config(tmp_path, max_position_embeddings=256)
    training = ("--config", config, "--sequence-length", 32, "--round-seconds", 1, "--keep-training")
    founded = run_json("found", "run", "--name", "x", "--open", "--replay", "packed-first", *training)
    server = start_printed_command(cleanup, tmp_path / "server", founded["next"], "--json")
    invite = wait_for_bootstrap(server)["invite"]
    ada = start_join(cleanup, tmp_path / "ada", invite, "--data", write_labelled_text(tmp_path / "text", "ada"))

    def wait_for_steps_on(name: str, share: float) -> str:
        """Wait until the trainer has drawn from a corpus that the peer has recorded, and return its digest."""
        ada.wait_for_note(f"{share:.0%} of this peer's sequences", name)
        own, *_, replayed = read_sessions(ada.state)[-1].data
        assert (own.replay_share, replayed.replay_share, replayed.source) == (0, share, f"replay:{name}")
        folder = mailbox.folder_of(ada.state / SCRATCH_NAME, replayed.version)
        wait_for(f"steps on {name}", lambda: not ada.is_running or any(folder.glob("drawn*.json")))
        ada.wait_for_own_update(after_round=ada.round)
        return replayed.version

    wait_for_steps_on("first", 0.25)
    run_json("run", "set", invite, "--identity", "run-founder.key", "--replay", "packed-second=10%")
    digest = wait_for_steps_on("second", 0.1)
    without_data = start_join(cleanup, tmp_path / "bo", invite)

    assert without_data.end() != 0
    assert "give --data" in without_data.stderr
    assert [folder.name for folder in (ada.state / "corpora").iterdir()] == [digest]
    assert ada.end(signal.SIGINT) == 0
    run_json("audit", "verify", ada.state, "--html", "report.html")
    assert "replay:second" in Path("report.html").read_text("utf-8")
