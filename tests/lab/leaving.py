"""Peers leave a real swarm with bundles that others check: `make leaving` (two minutes; Linux with namespaces).

Three peers train; ada keeps an archive, bo does not. While they are at work both leave with a bundle. Then all peers
are killed. Both bundles are checked on a machine that has no network, an empty home and nothing but the run id. There
the model is loaded, and its lineage is replayed from state 0. At last ada goes on from its restored folder, and the
swarm with it.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from swarm import events
from swarm.chain.run import KEPT_ROUNDS
from tests.lab.screens.swarm import small_swarm
from tests.processes.conftest import Fleet
from tests.processes.processes import tapestry

ROUNDS = KEPT_ROUNDS + 5
LIMIT_S = 600.0
"""Seconds for one command on a busy machine."""
APART = ("unshare", "--user", "--map-root-user", "--net")
NOTHING_BUT_LOOPBACK = ("sh", "-c", 'test "$(grep -c : /proc/net/dev)" = 1 && exec "$@"', "sh")
LOADS = """
import sys
from transformers import AutoModelForCausalLM
model = AutoModelForCausalLM.from_pretrained(sys.argv[1], local_files_only=True, use_safetensors=True)
print(sum(each.numel() for each in model.parameters()))
"""


def main() -> None:
    with tempfile.TemporaryDirectory() as name, small_swarm(Path(name), archive=("ada",)) as (fleet, _):
        folder = Path(name)
        for peer in ("ada", "bo"):
            fleet[peer].wait_for_round(ROUNDS)
        ada, bo = (left(fleet, peer, folder / f"{peer}.tar") for peer in ("ada", "bo"))
        assert ada["means"] == ada["round"] >= ROUNDS, "an archive can be replayed from state 0"
        assert 0 < bo["means"] <= KEPT_ROUNDS + 1 < bo["round"], "others keep the newest means and those before"
        fleet.end()
        fleet.bootstrap.kill()
        checked_alone(fleet, folder, {"ada": ada, "bo": bo})
        restored(fleet, folder, ada)
        goes_on(fleet, folder, ada)
    print("leaving: all is as it should be")


def left(fleet: Fleet, peer: str, bundle: Path) -> dict[str, Any]:
    """Makes a bundle of a peer at work; returns the command's report."""
    credentials = fleet.credentials.of(peer)
    state = fleet[peer].state
    words = ("--out", bundle, "--identity", credentials.identity, "--passport", credentials.passport, "--json")
    found = said(tapestry("exit", state, *words, limit_s=LIMIT_S))
    assert fleet[peer].is_running
    assert found["records"] == found["round"]
    assert found["ledger_entries"] > 0
    assert (found["policies"], found["policies_missing"]) == (1, 0)
    assert found["countersigned_frames"] > 0
    notify(f"{peer} left at round {found['round']} with {found['files']} files, {bundle.stat().st_size:,} bytes")
    return found


def checked_alone(fleet: Fleet, folder: Path, made: dict[str, dict[str, Any]]) -> None:
    """Checks both bundles without a network, and one of them against the heads that another peer holds."""
    for peer, found in made.items():
        again = said(alone(folder, "-m", "peers", "exit", "verify", folder / f"{peer}.tar", *run_id(fleet), "--json"))
        assert {key: again[key] for key in ("round", "state_digest", "records", "means", "files", "models")} == {
            key: found[key] for key in ("round", "state_digest", "records", "means", "files", "models")
        }
    words = ("exit", "verify", folder / "ada.tar", *run_id(fleet), "--notary", fleet["bo"].state, "--json")
    witnessed = said(tapestry(*words, limit_s=LIMIT_S))
    assert witnessed["ledger"] == "witnessed" and witnessed["later_heads"] > 0, "ada trained on after it had left"
    notify("both bundles hold without a network, for who knows the run id alone; bo's heads witness ada's ledger")


def restored(fleet: Fleet, folder: Path, found: dict[str, Any]) -> None:
    """The model loads, and its statement leads back to the charter, with every mean replayed."""
    alone(folder, "-m", "peers", "exit", "restore", folder / "ada.tar", *run_id(fleet), "--out", folder / "back")
    state = folder / "back" / "state"
    elements = alone(folder, "-c", LOADS, state / "shared-base").stdout
    assert int(elements) == fleet.credentials.charter.model.parameters
    checked = said(alone(folder, "-m", "peers", "lineage", "verify", state, "--state", state, "--json"))
    rounds = found["round"]
    assert checked["state_digest"] == found["state_digest"]
    assert checked["coverage"] | {"files": 0} == {
        "files": 0,
        "records": rounds,
        "rounds": rounds,
        "means": rounds,
        "weights": True,
    }
    for form in ("spdx", "cyclonedx", "eu-summary"):
        alone(folder, "-m", "peers", "lineage", "export", state, "--format", form, "--out", folder / form)
    notify(f"{elements.strip()} parameters load; {rounds} of {rounds} means replayed; three exports written")


def goes_on(fleet: Fleet, folder: Path, found: dict[str, Any]) -> None:
    """The same peer goes on from the restored folder, and the others from their own."""
    fleet.folder, before = folder / "back", fleet.folder
    (folder / "back" / "state").rename(folder / "back" / "ada")
    ada = fleet.start("ada", "--archive")
    fleet.folder = before
    for name in ("bo", "cy"):
        fleet.start(name)
    last = max(fleet[name].round for name in ("bo", "cy"))
    ada.wait_for(events.RoundCommitted, lambda event: event.round > last and ada.id in event.contributors)
    ready = ada.happened(events.StateReady)[0]
    assert ready.round >= found["round"]
    assert ada.round > found["round"]
    notify(f"ada went on from round {found['round']} and is in round {ada.round} with the others")


def run_id(fleet: Fleet) -> tuple[str, str]:
    return "--run-id", fleet.credentials.run_id


def alone(folder: Path, *words: object) -> subprocess.CompletedProcess[str]:
    """Runs Python without a network, without a home, and with nothing of this run but the named files."""
    nothing = folder / "nothing"
    nothing.mkdir(exist_ok=True)
    environment = {"PATH": os.environ["PATH"], "HOME": str(nothing), "OMP_NUM_THREADS": "1"}
    environment["PYTHONPATH"] = str(Path(__file__).parents[2])
    command = [*APART, *NOTHING_BUT_LOOPBACK, sys.executable, *map(str, words)]
    return subprocess.run(command, cwd=nothing, env=environment, capture_output=True, text=True, check=False)


def said(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    """The JSON document of a command that has succeeded."""
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def notify(text: str) -> None:
    print(text, flush=True)


if __name__ == "__main__":
    main()
