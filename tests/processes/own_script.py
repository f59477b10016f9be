"""An open run of one peer whose trainer is a user's own script, given with `tapestry peer --trainer`."""

from pathlib import Path

from swarm.sandbox import levels
from tests.processes.charters import new_key, write_open_charter
from tests.processes.commands import Peer
from tests.processes.conftest import LOOPBACK

ROUNDS = 2
LOG_LINES = 300_000
TEXT = "something to learn from"
PROBING_SCRIPT = """
import json, os, socket, sys
import torch
from torch.utils.data import DataLoader, TensorDataset
import swarm

def outcome_of(action):
    try:
        action()
    except OSError as error:
        return type(error).__name__
    return "done"

if __name__ == "__main__":
    for file in (sys.stderr, sys.stdout):
        file.write("line of a log\\n" * {log_lines})

    torch.manual_seed(0)
    model = torch.compile(torch.nn.Linear(4, 2), backend="aot_eager")
    run = swarm.join()
    optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1))
    text = open({data!r}).read()
    loader = DataLoader(TensorDataset(torch.randn(64, 4)), batch_size=8, num_workers=2)
    while not optimizer.is_finished:
        for (points_B4,) in loader:
            model(points_B4).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    run.close()
    print("read", len(text), "characters, and had batches from", loader.num_workers, "workers")

    report = dict(
        connection=outcome_of(lambda: socket.create_connection(("127.0.0.1", {port}), timeout=5)),
        key=outcome_of(lambda: open({key!r})),
        state=outcome_of(lambda: open({state!r} + "/ledger.jsonl")),
        scratch=outcome_of(lambda: open(os.environ["TAPESTRY_SCRATCH"] + "/mine", "w").close()),
    )
    json.dump(report, open(os.environ["TAPESTRY_SCRATCH"] + "/report.json", "w"))
"""
"""Logs a lot, and trains a compiled model on what workers load.

It then reports whether it can reach the bootstrap node, the peer's key, its ledger and a scratch folder.
"""
POLICY = f"""
version = 2
isolation = "{levels.NONE}"
[[dataset]]
name = "texts"
files = ["*.txt"]
label = "open"
residency = "DE"
licence = "CC0-1.0"
language = "de"
uses = ["shared-base"]
"""
"""The policy demands no level of isolation, so the trainer gets the best sandbox that this machine has."""


class OwnScriptRun:
    """The charter of a run named "script" that trains one linear layer, and the key and data of its only peer."""

    def __init__(self, folder: Path) -> None:
        import torch
        from safetensors.torch import save_file

        self.folder = folder
        torch.manual_seed(0)
        weights = folder / "model.safetensors"
        save_file(dict(torch.nn.Linear(4, 2).named_parameters()), str(weights))

        founder_key = folder / "founder.key"
        self._peer_key = folder / "peer.key"
        options = (
            "--adopt",
            weights,
            "--min-contributors",
            1,
            "--inner-steps",
            3,
            "--genesis",
            new_key(self._peer_key),
        )
        self.charter = write_open_charter(folder, "script", founder_key, new_key(founder_key), *options)

        self._data = folder / "data"
        self._data.mkdir()
        (self._data / "a.txt").write_text(TEXT)
        (self._data / "policy.toml").write_text(POLICY)
        (folder / "own").mkdir()

    def start_peer(self, name: str, address: str, *options: object, script: str = PROBING_SCRIPT) -> Peer:
        """Start a peer with a new state folder, which trains for `ROUNDS` rounds.

        Args:
            name: The name of the state folder and of the script's file.
            address: The address of the bootstrap node.
            script: The source of the trainer.
        """
        state = self.folder / name
        port = address.split("/")[4]  # /ip4/HOST/tcp/PORT/...
        source = script.format(
            log_lines=LOG_LINES, data=str(self._data / "a.txt"), key=str(self._peer_key), state=str(state), port=port
        )
        script_path = self.folder / "own" / f"{name}.py"
        script_path.write_text(source)

        argv: list[object] = ["--join", address, "--identity", self._peer_key, "--data", self._data]
        argv += ["--listen", LOOPBACK, "--jurisdiction", "DE", "--max-rounds", ROUNDS]
        return Peer(state, *argv, "--trainer", f"python {script_path}", *options)
