"""Two real members continue a run that has adopted a model, or trains an adapter on one, in a successor run."""

import signal
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

from peers.tools.lineage.base import verify_base
from tests.long import LAB
from tests.processes.commands import run_json, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_join
from tests.unit.peers.models.checkpoints import write_llama_checkpoint

pytestmark = pytest.mark.usefixtures("in_tmp_path")

NAMES = ("berlin", "bonn")


def train(cleanup: ExitStack, folder: str, *server_options: object) -> None:
    """Enrol the members of the draft in this folder, and let them train for two rounds."""
    charter = f"{folder}/charter.toml"
    server = start_bootstrap(cleanup, Path(f"{folder}-server").absolute(), charter, "--json", *server_options)
    invitations = wait_for_bootstrap(server)["invitations"]
    options = ("--yes", "--max-rounds=2")
    peers = [
        start_join(cleanup, Path(f"{folder}-{name}").absolute(), invitations[name], f"--data={name}-data", *options)
        for name in NAMES
    ]
    for peer in peers:
        assert peer.end() == 0, peer.stderr
    assert server.end(signal.SIGINT) == 0, server.stderr


def read_base(state: str, round_number: int | None) -> np.ndarray:
    base_N = verify_base(Path(state), round_number).base_N
    return np.array(base_N[0 : base_N.size])


@LAB
@pytest.mark.timeout(600)
@pytest.mark.parametrize("is_adapter", [True, False], ids=["adapter", "all weights"])
def test_a_successor_continues_an_adopted_model(cleanup: ExitStack, is_adapter: bool) -> None:
    for name in NAMES:
        write_labelled_text(Path(f"{name}-data"), name)
    model = write_llama_checkpoint(Path("model").absolute())
    members = [f"--member={name}=DE" for name in NAMES]
    training = ("--sequence-length=32", "--inner-steps=2", *(["--lora=4"] if is_adapter else []))
    run_json("found", "run", "--name=r", "--adopt", model, *members, *training)
    train(cleanup, "run")

    successor = run_json("successor", "run-berlin", "next")
    assert any("--adopt MODEL" in warning for warning in successor["warnings"]) == is_adapter
    train(cleanup, "next", *(["--adopt", model] if is_adapter else []))

    start_N = read_base("next-bonn", 0)
    assert np.array_equal(start_N, read_base("run-berlin", None))
    assert not np.array_equal(start_N, read_base("next-bonn", None))
    run_json("export", "next-bonn", "--out=exported")
    assert successor["predecessor"]["run_id"] in Path("exported/README.md").read_text()
