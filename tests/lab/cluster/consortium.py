"""Runs the consortium's reference run with real processes: three clusters and one machine, under secure sums.

Run it with `make lab NAME=cluster`, as root. It has three parts. `quality` compares the loss with that of four built-in
trainers. In `requeue` one member's job comes late, dies and returns with another mesh in torchtitan, and the members
steer the run. `fragments` has a guarded mean of contiguous fragments instead of secure sums. Each cluster has two
hosts: network namespaces that reach only each other.
"""

import argparse
import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Collection, Iterator
from contextlib import ExitStack, chdir, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psutil

from benchmarks.harness import current_commit, fingerprint, print_progress
from benchmarks.scaling.continued_task import fetch_fortunes
from swarm import events
from swarm.chain import run as chain
from swarm.charter import files
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import Archive
from tests.lab.continued.texts import LICENCES
from tests.processes.commands import (
    Peer,
    RunningCommand,
    descendants,
    digests_by_round,
    run_json,
    wait_for,
    wait_for_bootstrap,
)
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL
from tests.processes.examples import CLUSTER_JOB_EXAMPLE
from tests.summary import report_bars

COUNTRIES = {"berlin": "DE", "paris": "FR", "madrid": "ES", "rome": "IT"}
MESHES = {"berlin": (2, 1), "paris": (1, 2), "madrid": (2, 2)}
"""Ranks of FSDP and of tensor parallelism."""
ROOT = CLUSTER_JOB_EXAMPLE.parents[1]
ROUNDS = 20
LIMIT_S = 3600.0
_POLICY = """version = 2
isolation = "site"

[[dataset]]
name = "fortunes"
files = ["*.txt"]
label = "sovereign"
residency = "{country}"
licence = "{licence}"
language = "de"
uses = ["shared-base"]
"""


class Run(ExitStack):
    """One run and its processes, which end with this context. It works in a new folder below that of the texts."""

    def begin(self, name: str, gateways: Collection[str], *argv: object) -> None:
        """Found the run and start all members. Those in `gateways` join as a cluster's gateway, without a trainer."""
        Path(name).mkdir()
        self.enter_context(chdir(name))
        members = (f"--member={member}={country}" for member, country in COUNTRIES.items())
        small = "--config=../model.json", "--sequence-length=64", "--batch-size=8"
        self.parameters = run_json("found", "run", "--name=fortunes", *members, *small, *argv)["parameters"]
        self._server = self._start("server", "bootstrap", "--charter=run/charter.toml", "--json")
        self.peers = {}
        for member, invitation in wait_for_bootstrap(self._server)["invitations"].items():
            data = (
                f"--data=../{member}-policy --cluster={member}-folder" if member in gateways else f"--data=../{member}"
            )
            end = [f"--max-rounds={ROUNDS}"] if f"--rounds={ROUNDS}" in argv else []
            self.peers[member] = self._start(member, "join", invitation, "--yes", *data.split(), *end)

    def agree(self, command: str, *argv: object) -> dict[str, Any]:
        """Propose `tapestry run COMMAND` as the first member, and let the others sign until it is in force."""
        first, *others = (f"{member}-member.key" for member in COUNTRIES)
        invite = (self._server.stdout + self._server.stderr).partition("the run's invite: ")[2].split()[0]
        document = run_json("run", command, invite, "--identity", first, *argv)
        while document.get("missing_signatures"):
            document = run_json(
                *(others.pop() if word == "KEY" else word for word in shlex.split(document["next"])[1:])
            )
        return document

    def await_end(self) -> None:
        for peer in self.peers.values():
            assert peer.end(limit_s=LIMIT_S) == 0, peer.stderr
            run_json("audit", "verify", peer.state)

    def _start(self, name: str, command: str, *argv: object) -> Peer:
        peer = Peer(Path(name).absolute(), *argv, "--listen", LOOPBACK, subcommand=command)
        self.callback(lambda: Path(f"screen-{name}.txt").write_text(peer.stdout + peer.stderr))
        self.callback(peer.kill)
        return peer


@contextmanager
def start_job(member: str, fsdp: int, tp: int, engine: str = "example") -> Iterator[list[RunningCommand]]:
    """`torchrun` on two hosts. All their processes are killed on exit."""

    def ip(arguments: str) -> str:
        return subprocess.run(["ip", *arguments.split()], check=True, capture_output=True, text=True).stdout

    def kill(launcher: RunningCommand) -> None:
        for pid in descendants(launcher.pid) if launcher.is_running else ():
            with suppress(psutil.NoSuchProcess):
                psutil.Process(pid).kill()
        launcher.kill()
        Path(f"job-{member}-{launcher.pid}.txt").write_text(launcher.stdout + launcher.stderr)

    with ExitStack() as stack:
        hosts = [f"tapestry-{os.getpid()}-{member}-{number}" for number in (0, 1)]
        launchers = []
        for host in hosts:
            ip(f"netns add {host}")
            stack.callback(ip, f"netns delete {host}")
        ip(f"-n {hosts[0]} link add cable type veth peer name cable netns {hosts[1]}")
        for number, host in enumerate(hosts):
            for arguments in (f"address add 10.0.0.{number + 1}/24 dev cable", "link set cable up", "link set lo up"):
                ip(f"-n {host} {arguments}")
            assert len(ip(f"-n {host} route").splitlines()) == 1
            command = "ip", "netns", "exec", host, sys.executable, "-m", "torch.distributed.run"
            ranks = f"--nnodes=2 --node-rank={number} --nproc-per-node={fsdp * tp // 2} --master-addr=10.0.0.1"
            own = f"{member}-folder --config={member}-folder/model/config.json --text=../{member} --tp={tp}"
            script = CLUSTER_JOB_EXAMPLE
            if engine == "torchtitan":
                command = *command[:4], str(ROOT / ".cache/titan/bin/python"), *command[5:]
                script = ROOT / "tests/lab/titan/job.py"
                own = f"{member}-folder ../{member} --tp {tp}"
            environment = {"GLOO_SOCKET_IFNAME": "cable"}
            launchers.append(
                RunningCommand(*ranks.split(), script, *own.split(), command=command, environment=environment)
            )
            stack.callback(kill, launchers[-1])
        yield launchers


def twenty_rounds(name: str, gateways: Collection[str]) -> dict[str, Any]:
    """Train for `ROUNDS` rounds, with a cluster for each of `gateways`, and return the figures."""
    with Run() as run:
        run.begin(name, gateways, "--secure", f"--rounds={ROUNDS}", "--inner-steps=16")
        launchers = [
            launcher for member in gateways for launcher in run.enter_context(start_job(member, *MESHES[member]))
        ]
        first = run.peers["berlin"]
        traffic = {}
        for number in range(1, ROUNDS):
            first.wait_for(events.UpdateReady, lambda event, number=number: event.round >= number, LIMIT_S)
            print_progress(f"{name}: round {number}")
            if gateways:
                counters = psutil.Process(first.child("peers.gateway")).io_counters()
                # Each update's weights are written to a file in the state folder, and read from it once.
                own_bytes = 8 * run.parameters * len(first.events_of(events.UpdateReady))
                traffic[number] = counters.read_chars + counters.write_chars - own_bytes
        run.await_end()
        assert not any(launcher.end() for launcher in launchers)
        run_json("export", first.state, "--out=model")
        digests = digests_by_round(*run.peers.values())
        return {
            "parameters": run.parameters,
            "rounds_with_one_digest": sum(
                len(round_digests) == 1 for number, round_digests in digests.items() if number
            ),
            "updates_by_round": [len(event.trained) for event in first.events_of(events.RoundCommitted)],
            "isolation": [peer.events_of(events.TrainerReady)[0].isolation for peer in run.peers.values()],
            "unseen_loss": run_json("eval", "model", "--text=../unseen", "--max-tokens=65536")["loss"],
            # All else that the gateway's process reads and writes, with heartbeats and held-out scores.
            "folder_bytes_per_parameter": (traffic[19] - traffic[1]) / 18 / run.parameters if gateways else 0,
        }


def quality() -> dict[str, Any]:
    """Compare the loss of three clusters and one machine with that of four built-in trainers."""
    clusters = twenty_rounds("clusters", MESHES)
    machines = twenty_rounds("machines", ())
    ratio = clusters["unseen_loss"] / machines["unseen_loss"]
    bars = {
        "20 rounds with one digest": clusters["rounds_with_one_digest"] == ROUNDS,
        "the loss is at most 1 % above that of four built-in trainers": ratio <= 1.01,
        "folder traffic is at most 10 bytes a parameter": clusters["folder_bytes_per_parameter"] <= 10,
    }
    return {"meshes": MESHES, "clusters": clusters, "machines": machines, "loss_ratio": ratio, "bars": bars}


def requeue() -> dict[str, Any]:
    """Check that a gateway stays in the run without a job, and counts again with a job of another mesh."""
    with Run() as run:
        run.begin("requeue", ["berlin"], "--secure")
        gateway = run.peers["berlin"]
        other = run.peers["rome"]
        membership = []
        waits = []

        def next_round(*, is_counted: bool) -> Any:
            before = other.round
            return other.wait_for(
                events.RoundCommitted,
                lambda event: event.round > before and (gateway.id in event.trained) == is_counted,
            )

        def jobs() -> set[Path]:
            return set(Path("berlin-folder/jobs").iterdir())

        job = run.enter_context(ExitStack())
        gateway.wait_for(events.TrainerReady)
        for mesh in ((1, 2), (2, 1, "torchtitan")):
            job.close()
            died = other.round
            for _ in range(4):
                next_round(is_counted=False)
            earlier = jobs()
            launchers = job.enter_context(start_job("berlin", *mesh))
            wait_for("the job", lambda earlier=earlier: bool(jobs() - earlier))
            came = other.round
            waits.append(next_round(is_counted=True).round - came)
            committed = other.events_of(events.RoundCommitted)
            membership += [
                (gateway.id in event.peers, event.voters)
                for event in committed
                if died < event.round <= came + waits[-1]
            ]
            print_progress(f"a job with the mesh {mesh} counts after {waits[-1]} rounds")
        run.agree("set", "--inner-lr=0.001")
        saved = other.events_of(events.CheckpointSaved)[-1].round
        other.wait_for_round(saved + 1)
        run.agree("rollback", "--round", saved)
        gateway.wait_for(events.ChainSwitched)
        switched = len(gateway.events_of(events.RoundCommitted))
        run.agree("finish", "--rounds=3")
        run.await_end()
        models = {(peer.state / "final-model/model.safetensors").read_bytes() for peer in run.peers.values()}
        after = gateway.events_of(events.RoundCommitted)[switched:]
        bars = {
            "without a job the gateway keeps seat and vote": set(membership) == {(True, len(COUNTRIES))},
            "a job with another mesh counts within two rounds": max(waits) <= 2,
            "it counts after a rollback": any(gateway.id in event.trained for event in after),
            "a finish ends the job, with one model": len(models) == 1
            and not any(launcher.end() for launcher in launchers),
        }
    return {"seat_and_voters_without_a_job": membership, "rounds_until_counted": waits, "bars": bars}


def fragments() -> dict[str, Any]:
    """Check that the guards accept all of the clusters' updates, when each round has one contiguous fragment."""
    # With the usual chunks, so small a model would have one fragment.
    with Run() as run, patch("peers.founding.presets.usual_chunk_elements", return_value=4096):
        gateways = "berlin", "paris"
        run.begin("fragments", gateways, f"--region=all={','.join(COUNTRIES.values())}", "--round-seconds=4")
        for member in gateways:
            run.enter_context(start_job(member, *MESHES[member]))
        first = run.peers["berlin"]

        def count_full_rounds() -> int:
            return sum(len(event.trained) == len(COUNTRIES) for event in first.events_of(events.RoundCommitted))

        wait_for("rounds of all members", lambda: count_full_rounds() >= ROUNDS, LIMIT_S)
        run.agree("finish", "--now")
        run.await_end()
        charter = files.read(first.state / "charter.toml").charter
        archive = Archive(chain.Run(charter), DiskStore(first.state))
        offered = 0
        counted = 0
        for event in first.events_of(events.RoundCommitted):
            decided = archive.committed(event.round)
            trained = {
                number
                for number, participant in enumerate(decided.roster.participants)
                if participant.contributes and participant.tokens
            }
            for bitmap in decided.value.contributors:
                offered += len(trained)
                counted += len(trained.intersection(decided.roster.contributors(bitmap)))
        training = charter.training
        losses = [event.loss for event in first.events_of(events.HeldOutLoss)]
        assert charter.aggregation.guarded
        assert training.fragment_layout == "contiguous"
        assert training.fragments > 1
        bars = {
            "every round has one digest": all(
                len(round_digests) == 1 for round_digests in digests_by_round(*run.peers.values()).values()
            ),
            "guards leave out no chunk of an update": counted == offered,
            "the job's held-out loss falls": losses[-1] < losses[0],
        }
        figures = {
            "fragments": training.fragments,
            "rounds_with_four_updates": count_full_rounds(),
            "held_out_losses": losses,
        }
    return figures | {"chunks_given": offered, "chunks_counted": counted, "bars": bars}


def write_inputs() -> None:
    """Write the model's config, and each member's text and policy, into the current folder."""
    wider = {"hidden_size": 96, "intermediate_size": 256, "num_hidden_layers": 2}
    Path("model.json").write_text(json.dumps(TINY_MODEL | wider))
    debian = Path("debian").absolute()
    debian.mkdir()
    documents = fetch_fortunes(debian, print_progress)["german"]
    names = (*COUNTRIES, "unseen")
    for number, name in enumerate(names):
        Path(name).mkdir()
        Path(name, "text.txt").write_text("\n".join(documents[number :: len(names)]), "utf-8")
    for member, country in COUNTRIES.items():
        Path(f"{member}-policy").mkdir()
        for folder in (member, f"{member}-policy"):
            Path(folder, "policy.toml").write_text(_POLICY.format(country=country, licence=LICENCES["german"]))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parts = {"quality": quality, "requeue": requeue, "fragments": fragments}
    parser.add_argument("part", choices=parts)
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the runs and the screens")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    command = f"python -m tests.lab.cluster.consortium {options.part}"
    result: dict[str, Any] = {"command": command, "commit": current_commit(), "machine": fingerprint()}
    with tempfile.TemporaryDirectory() as scratch, chdir(options.folder or scratch):
        write_inputs()
        result |= parts[options.part]()
    return report_bars(options.out, result)


if __name__ == "__main__":
    sys.exit(main())
