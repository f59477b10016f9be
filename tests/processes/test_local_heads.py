"""Three real members tune one adapter of a reranker under secure aggregation, each with a head of its own.

Their script, `reranker_loop.py`, runs in the sandbox and also has a secret in a local parameter. As in the canary lab,
each node copies all that it sends to `tap.bin` in its state folder, before it is encrypted.
"""

import re
import secrets
import shlex
import shutil
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest
from huggingface_hub import snapshot_download
from safetensors.torch import load_file, save_file

from swarm import events
from swarm.storage.local_folder import LOCAL_MODEL, PARAMETERS_NAME, local_folder
from tests.lab.canaries import tap
from tests.lab.canaries.search import search
from tests.lab.canaries.tapped import read_all_files
from tests.long import LAB
from tests.processes.commands import Peer, arguments_of, run_json, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_peer

RERANKER = "cross-encoder/ms-marco-MiniLM-L6-v2"
GRADES = {"ada": 2, "bo": 3, "cy": 4}
SCRIPT = Path(__file__).with_name("reranker_loop.py")
HEAD = "classifier.modules_to_save.default.weight"


class Sites:
    """The run and its members' peers, in the current folder."""

    def __init__(self, cleanup: ExitStack) -> None:
        from tests.processes.reranker_loop import make_model  # imports transformers and peft

        self._cleanup = cleanup
        self._model = snapshot_download(RERANKER, allow_patterns=["*.json", "model.safetensors"], local_dir="reranker")
        parameters = make_model(self._model, grades=1).named_parameters()
        self.adapter = {name: tensor.detach() for name, tensor in parameters if "lora_" in name}
        save_file(self.adapter, "adapter.safetensors")

        members = [f"--member={name}=DE" for name in GRADES]
        run_json("found", "run", "--name=r", *members, "--secure", "--adopt=adapter.safetensors", "--inner-steps=4")
        server = start_bootstrap(cleanup, Path("server").absolute(), "run/charter.toml", "--json")
        self._invitations = wait_for_bootstrap(server)["invitations"]

        self._tap_folder = Path("site-packages").absolute()  # the node's sandbox lets it read a folder of that name
        self._tap_folder.mkdir()
        shutil.copy(tap.__file__, self._tap_folder / "sitecustomize.py")

        self.secrets = {name: secrets.token_hex(16) for name in GRADES}
        self.peers: dict[str, Peer] = {}
        for name, secret in self.secrets.items():
            write_labelled_text(Path(f"{name}-text"), name)
            Path(f"{name}.secret").write_text(secret)
            self.join(name)

    def join(self, name: str) -> None:
        script = ["python", SCRIPT, Path(self._model).absolute(), GRADES[name], Path(f"{name}.secret").absolute()]
        trainer = shlex.join(map(str, script))
        options = (self._invitations[name], "--data", f"{name}-text", "--yes")
        self.peers[name] = start_peer(
            self._cleanup,
            Path(name).absolute(),
            *(*options, "--trainer", trainer),
            subcommand="join",
            environment={"PYTHONPATH": str(self._tap_folder)},
        )

    def wait_for_new_round(self) -> None:
        """Wait until all peers have committed a further round with the updates of all three."""
        peers = self.peers.values()
        peer_ids = [peer.wait_for(events.NodeStarted).peer for peer in peers]
        latest_round = max(peer.round for peer in peers)
        for peer in peers:
            peer.wait_for_updates_of(peer_ids, after_round=latest_round)

    def agree_on(self, command: str, *options: object) -> None:
        """Have ada propose a change, and the others sign it until it is in force."""
        invite = Path("ada/invite").read_text().strip()
        report = run_json("run", command, invite, "--identity", "ada-member.key", *options)
        for name in ("bo", "cy"):
            if report.get("next"):
                report = run_json(*arguments_of(report["next"], KEY=f"{name}-member.key"))


def head_digest(name: str, moment: str) -> str:
    """Return what the last start of a member's script has printed at its "start" or "end"."""
    (digest,) = re.findall(rf"head at the {moment} (\w+)", Path(name, "trainer/output.log").read_text())
    return digest


@LAB
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("in_tmp_path")
def test_local_heads_survive_a_restart_and_a_rollback_and_never_leave(cleanup: ExitStack) -> None:
    sites = Sites(cleanup)
    sites.wait_for_new_round()

    # A restarted script builds a new random head, and gets its trained one back.
    assert sites.peers["bo"].end(signal.SIGINT) == 0, sites.peers["bo"].stderr
    trained_head = head_digest("bo", "end")
    assert trained_head != head_digest("bo", "start")
    sites.join("bo")
    sites.wait_for_new_round()
    assert head_digest("bo", "start") == trained_head

    sites.agree_on("rollback", "--round", 0)
    for peer in sites.peers.values():
        peer.wait_for_note("the local parameters keep what they have learnt")
    sites.agree_on("finish", "--rounds", 2)

    # All end with the same trained adapter, and with their own heads.
    for peer in sites.peers.values():
        assert peer.end() == 0, peer.stderr
    final_models = {Path(name, "final-model/model.safetensors").read_bytes() for name in GRADES}
    assert len(final_models) == 1
    for name, peer in sites.peers.items():
        stored_head = load_file(local_folder(peer.state) / PARAMETERS_NAME)[HEAD]
        saved_by_script = load_file(peer.state / LOCAL_MODEL / "adapter_model.safetensors")
        assert len(stored_head) == GRADES[name]
        assert saved_by_script["base_model.model.classifier.weight"].equal(stored_head)
    final = load_file("ada/final-model/model.safetensors")
    assert final.keys() == sites.adapter.keys()
    assert not any(final[name].equal(initial) for name, initial in sites.adapter.items())

    # The secrets are where they belong, and nowhere in what the nodes have sent, stored, exported or bundled.
    Path("out").mkdir()
    run_json("export", "ada", "--out", "out/model")
    bundle = run_json("exit", "ada", "--out", "out/bundle.tar")
    assert bundle["local_parameters_left_in"] == str(local_folder(Path("ada")))
    for name in GRADES:
        assert Path(name, "tap.bin").stat().st_size > 100_000
    with_secret = {
        f"{place}/{file_name}"
        for place in (*GRADES, "server", "run", "out")
        for file_name, data in read_all_files(Path(place))
        if search(data, list(sites.secrets.values()))
    }
    assert with_secret == {f"{name}/trainer/local/{PARAMETERS_NAME}" for name in GRADES}

    # A withdrawal erases them.
    report = run_json("audit", "withdraw", "made-up", "--state", "cy")
    assert "local parameters" in " ".join(report["warnings"])
    assert not local_folder(Path("cy")).exists()
