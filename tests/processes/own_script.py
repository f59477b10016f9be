"""A folder in which a user runs their own training script."""

from pathlib import Path

from swarm.identity.key import Identity
from tests.processes.commands import Peer, run_json
from tests.processes.conftest import LOOPBACK

ROUNDS = 2
SCRIPT = """
import json, os, socket
import torch
import swarm

def came_of(action):
    try:
        action()
    except OSError as error:
        return type(error).__name__
    return "done"

{before}
torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
run = swarm.join()
optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1))
text = open({data!r}).read()
while not optimizer.is_finished:
    model(torch.ones(1, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
run.close()
print("trained on", len(text), "characters")
report = dict(
    connection=came_of(lambda: socket.create_connection(("127.0.0.1", {port}), timeout=5)),
    key=came_of(lambda: open({key!r})),
    state=came_of(lambda: open({state!r} + "/ledger.jsonl")),
    scratch=came_of(lambda: open(os.environ["TAPESTRY_SCRATCH"] + "/mine", "w").close()),
)
json.dump(report, open(os.environ["TAPESTRY_SCRATCH"] + "/report.json", "w"))
"""
POLICY = """
version = 2
isolation = "{isolation}"
[[dataset]]
name = "texts"
files = ["*.txt"]
label = "open"
residency = "DE"
licence = "CC0-1.0"
language = "de"
uses = ["shared-base"]
"""


class OwnScriptRun:
    """An open run of one peer, its data and its script."""

    def __init__(self, folder: Path) -> None:
        import torch
        from safetensors.torch import save_file

        self.folder = folder
        torch.manual_seed(0)
        save_file(dict(torch.nn.Linear(4, 2).named_parameters()), str(folder / "model.safetensors"))
        for name in ("founder", "peer"):
            Identity.generate().save(folder / f"{name}.key")
        founder, peer = (Identity.load(folder / f"{name}.key").peer_id for name in ("founder", "peer"))
        self.charter = folder / "run.toml"
        argv = ["--adopt", folder / "model.safetensors", "--open", "--name", "script", "--region", "eu=DE"]
        argv += ["--min-contributors", 1, "--founder", founder, "--inner-steps", 3, "--genesis", peer]
        run_json("charter", "new", self.charter, *argv)
        run_json("charter", "sign", self.charter, "--identity", folder / "founder.key")
        (folder / "data").mkdir()
        (folder / "data" / "a.txt").write_text("something to learn from")
        (folder / "own").mkdir()

    def peer(
        self,
        name: str,
        join: str,
        isolation: str,
        before: str = "",
        script: str = SCRIPT,
        more: tuple[str, ...] = (),
    ) -> Peer:
        """Starts a peer, with a script that runs `before` first, and `more` options."""
        state = self.folder / name
        key = self.folder / "peer.key"
        (self.folder / "data" / "policy.toml").write_text(POLICY.format(isolation=isolation))
        data = self.folder / "data" / "a.txt"
        text = script.format(before=before, data=str(data), key=str(key), state=str(state), port=join.split("/")[4])
        (self.folder / "own" / f"{name}.py").write_text(text)
        return Peer(
            *(state, "--join", join, "--identity", key, "--data", self.folder / "data", "--listen", LOOPBACK),
            *("--jurisdiction", "DE", "--max-rounds", ROUNDS),
            *("--trainer", f"python {self.folder / 'own' / name}.py", *more),
        )
