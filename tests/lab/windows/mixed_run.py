"""An open run with a server, two Linux peers and two Windows peers, which all use the built-in trainer.

One Windows peer is trusted, so it votes. Its console is closed, its user signs out, and from then on a virus scanner
holds its files open. The server restarts, and a Windows user types the other commands. Then the second Windows peer is
killed again and again.
"""

import json
import random
import re
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from benchmarks.harness import print_progress
from benchmarks.python_reference import reference_pages
from swarm import events
from tests.lab.windows.machines import Machine
from tests.lab.windows.wine import PYTHON, TAPESTRY, Wine
from tests.processes.commands import COMMAND, run_as_process, run_in_process, run_json

ROUND_S = 4
STATE_NAME = "Łódź 日本"
MODEL = {
    "model_type": "llama",
    "vocab_size": 512,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "max_position_embeddings": 64,
}
VICTIMS = ("tapestry.exe", "supervisor", "node", "all")
_FOUNDER_KEY = "founder.key"
_SURROUNDINGS = (PYTHON, "-m", "tests.lab.windows.surroundings")
_LOG_ROOM_BYTES_PER_ROUND = 500
"""Less than a round writes, so that the logs rotate during the run."""
_EARLY_KILL_EVERY = 5
"""After every fifth kill, the peer is killed once more while it starts."""


def found_run(folder: Path) -> Path:
    """Found the run, and return its charter."""
    text = folder / "text"
    text.mkdir()
    for number, page in enumerate(reference_pages()):
        (text / f"{number}.txt").write_text(page, encoding="utf-8")
    corpus = folder / "corpus"
    run_json("corpus", "pack", text, "--out", corpus, "--vocabulary", MODEL["vocab_size"], "--licence", "PSF-2.0")

    key = folder / _FOUNDER_KEY
    run_json("keys", "new", key)
    config = folder / "config.json"
    config.write_text(json.dumps(MODEL), encoding="utf-8")
    run_json(
        *("found", folder / "run", "--name", "mixed", "--open", "--corpus", corpus, "--config", config),
        *("--sequence-length", 32, "--batch-size", 2, "--inner-steps", 4, "--round-seconds", ROUND_S),
        *("--peers", 4, "--tflops", 0.01, "--tokens", "10M", "--keep-training", "--identity", key),
    )
    return folder / "run/charter.toml"


def kill(peer: Machine, victim: str) -> None:
    """End one of a Windows peer's processes, or all, without warning."""
    # Each Python process comes after its launchers, which have the same arguments.
    processes = {
        "tapestry.exe": [psutil.Process(peer.process.pid)],
        "supervisor": peer.processes(" join ")[-1:],
        "node": peer.processes("swarm.node")[-1:],
        "all": peer.processes(),
    }[victim]
    assert processes, f"{peer.name} has no {victim}"
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()


def ledger_verifies(peer: Machine) -> bool:
    done = run_in_process("audit", "verify", peer.state)
    if done.returncode:
        print_progress(done.stdout + done.stderr)
    return done.returncode == 0


def inspect_after_kill(peer: Machine, wine: Wine) -> dict[str, Any]:
    """Report the processes that a kill has left, and only then reboot the peer's machine if Wine needs that."""
    remaining = peer.remaining_processes()
    # Wine 8's server may keep a dead process's sockets and poll them without pause, which slows everything down.
    has_leaked_sockets = wine.has_open_connections()
    if has_leaked_sockets:
        wine.reboot()
    return {"remaining_processes": remaining, "wine_rebooted": has_leaked_sockets}


def resume(peer: Machine) -> dict[str, Any]:
    """Start a peer again after its sudden end, and report how it has come back."""
    began_s = time.monotonic()
    peer.start()
    counted_round = peer.wait_until_counted()
    return {
        "counted_in_round": counted_round,
        "seconds_to_count": round(time.monotonic() - began_s, 1),
        "state_from": peer.events_of(events.StateReady)[-1].source,
        "ledger_verifies": ledger_verifies(peer),
    }


def kill_repeatedly(run: MixedRun, count: int, seed: int) -> list[dict[str, Any]]:
    """Kill a training peer at random moments of a round. After each, wait until its update counts again."""
    peer = run.killed
    chance = random.Random(seed)
    reports: list[dict[str, Any]] = []
    for number in range(1, count + 1):
        for machine in (run.server, *run.peers):
            machine.assert_running()
        victim = VICTIMS[number % len(VICTIMS)]
        delay_s = round(chance.uniform(0, ROUND_S), 2)
        time.sleep(delay_s)
        kill(peer, victim)
        report: dict[str, Any] = {"victim": victim, "seconds_into_round": delay_s}
        report |= inspect_after_kill(peer, run.wine_of_killed)

        if number % _EARLY_KILL_EVERY == 0:
            peer.start()
            peer.wait_for("its node", lambda: bool(peer.processes("swarm.node")))
            report["seconds_into_next_start"] = round(chance.uniform(0, 2 * ROUND_S), 2)
            time.sleep(report["seconds_into_next_start"])
            kill(peer, "supervisor")
            second_report = inspect_after_kill(peer, run.wine_of_killed)
            report["remaining_processes"] += second_report["remaining_processes"]
            report["wine_rebooted"] |= second_report["wine_rebooted"]

        reports.append(report | resume(peer))
        print_progress(f"kill {number} of {count}: {reports[-1]}")
    return reports


def describe(peer: Machine) -> dict[str, Any]:
    """Return what a peer has committed, and what it has kept on its disk."""
    committed = peer.digests()
    counted = peer.counted_rounds()
    return {
        "committed_rounds": len(committed),
        "counted_rounds": len(counted),
        "rounds_since_first_counted": max(committed) - counted[0] + 1,
        "node_starts": len(peer.events_of(events.NodeStarted)),
        "identities": len({event.peer for event in peer.events_of(events.NodeStarted)}),
        "has_rotated_log": peer.has_rotated_log,
        "checkpoints_written": len(peer.events_of(events.CheckpointSaved)),
        "checkpoints_failed": len(peer.events_of(events.CheckpointFailed)),
        "checkpoints_kept": len(list(peer.state.glob("snapshots/*"))),
        "results_kept": len(list(peer.state.glob("results/*"))),
    }


def on_linux(state: Path, *arguments: object) -> Machine:
    return Machine(state.name, state, [*COMMAND, *arguments, "--state", state])


def on_windows(wine: Wine, name: str, state: Path, *arguments: object) -> Machine:
    return Machine(name, state, wine.command(TAPESTRY, *arguments, "--state", state, label=name))


def start_server(folder: Path) -> tuple[Machine, str]:
    """Found a run in an emptied folder, and return its running server and its invite."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    charter = found_run(folder)
    server = on_linux(folder / "server", "bootstrap", "--charter", charter, "--listen", "/ip4/127.0.0.1/tcp/31337")
    server.start()

    def printed_invites() -> list[str]:
        return re.findall(r"tapestry join (\w+)\s", server.output.read_text(encoding="utf-8"))

    server.wait_for("its invite", lambda: bool(printed_invites()))
    return server, printed_invites()[0]


class MixedRun:
    """The run's machines. Their processes end with the lab's namespace, and their folder stays until the next run."""

    def __init__(self, wine: Wine, wine_of_killed: Wine) -> None:
        self._wine = wine
        self.wine_of_killed = wine_of_killed
        self.folder = wine.drive / "run"
        self.server, self.invite = start_server(self.folder)

        join = ("join", self.invite, "--yes", "--verbose", "--jurisdiction", "PL", "--threads", 1)
        self.linux = [on_linux(self.folder / name, *join) for name in ("linux-1", "linux-2")]
        self.scanned = on_windows(wine, "windows-scanned", self.folder / STATE_NAME, *join)
        self.killed = on_windows(wine_of_killed, "windows-killed", self.folder / f"{STATE_NAME} 2", *join)
        self.peers = [*self.linux, self.scanned, self.killed]

    def start_peers(self, rounds: int) -> None:
        for peer in self.peers:
            peer.fill_log(rounds * _LOG_ROOM_BYTES_PER_ROUND)
            peer.start()
        for peer in self.peers:
            print_progress(f"{peer.name} counts in round {peer.wait_until_counted()}")

    def make_voter(self, peer: Machine) -> None:
        """Admit a peer so that it votes, because only a voter writes and prunes files in every round."""
        peer_id = peer.events_of(events.NodeStarted)[-1].peer
        key = self.folder / _FOUNDER_KEY
        done = run_as_process("run", "trust", self.invite, peer_id, "--identity", key, "--yes")
        assert done.returncode == 0, done.stderr
        peer.wait_for("its vote", lambda: peer_id in self.server.events_of(events.VotersChanged)[-1].voters)
        print_progress(f"{peer.name} votes, and counts in round {peer.wait_until_counted()}")

    def start_scanner(self) -> Machine:
        state = self.scanned.state
        scanner = Machine("scanner", state, self._wine.command(*_SURROUNDINGS, "scan", state))
        scanner.start()
        return scanner

    def restart_server(self) -> dict[str, Any]:
        """Kill the server and start it again. Wait until it commits a round with tokens of all four peers."""
        self.server.process.kill()
        assert not self.server.remaining_processes()
        last_round = max(self.server.digests())
        began_s = time.monotonic()
        self.server.start()

        def counts_all() -> bool:
            commits = self.server.events_of(events.RoundCommitted)
            return any(event.round > last_round and len(event.trained) == len(self.peers) for event in commits)

        self.server.wait_for("a round of all peers", counts_all)
        return {"after_round": last_round, "seconds_to_count_all": round(time.monotonic() - began_s, 1)}

    def try_commands(self) -> dict[str, bool]:
        """Type a volunteer's other commands on Windows while the peers train, and return which of them work."""
        state = self.killed.state
        model = self.folder / f"{STATE_NAME} model"
        works = {
            "status": "mixed" in self._type("status", state),
            "doctor": "compiled" in self._type("doctor", "--join", self.invite),
            "watch": "mixed" in self._type("watch", self.invite, "--once"),
            "export from the state folder": self._exports_committed_state(state, model),
            "export from the invite": self._exports_committed_state(self.invite, self.folder / "model"),
            "sample": bool(self._type("sample", model, "The class", "--max-tokens", 16).strip()),
            "audit verify": bool(self._type("audit", "verify", state)),
        }
        self.wine_of_killed.output_of(TAPESTRY, "pause", "--state", state)
        self.killed.wait_for("the end of its trainer", lambda: not self.killed.processes("peers.training.trainer"))
        works["pause"] = "paused" in self._type("status", state).lower()
        self.wine_of_killed.output_of(TAPESTRY, "resume", "--state", state)
        works["resume"] = self.killed.wait_until_counted() > 0
        return works

    def wait_for_rounds(self, rounds: int) -> None:
        """Wait until each peer has committed this many rounds."""
        for goal in (*range(10, rounds, 10), rounds):
            for peer in self.peers:
                peer.wait_for(f"{goal} rounds", lambda peer=peer, goal=goal: len(peer.digests()) >= goal)
            print_progress(f"every peer has committed {goal} rounds")

    def end_session(self, action: str) -> dict[str, Any]:
        """End the voter in the middle of a round with an action of `surroundings.py`, and start it again."""
        peer = self.scanned
        stops_before = len(peer.events_of(events.NodeStopped))
        self._wine.output_of(*_SURROUNDINGS, action, peer.state)
        remaining = peer.remaining_processes()
        stopped_cleanly = len(peer.events_of(events.NodeStopped)) > stops_before
        return {"remaining_processes": remaining, "stopped_cleanly": stopped_cleanly} | resume(peer)

    def digests_by_round(self) -> dict[int, set[str]]:
        digests: dict[int, set[str]] = {}
        for machine in (self.server, *self.peers):
            for commit in machine.events_of(events.RoundCommitted):
                digests.setdefault(commit.round, set()).add(commit.state_digest)
        return digests

    def _exports_committed_state(self, source: Path | str, out: Path) -> bool:
        output = self._type("export", source, "--out", out, "--json")
        return bool(output) and json.loads(output)["state_digest"] in self.linux[0].digests().values()

    def _type(self, *arguments: object) -> str:
        """Run `tapestry` on Windows, and return its output, or nothing if it fails."""
        done = self.wine_of_killed.run(TAPESTRY, *arguments)
        print_progress(f"> tapestry {arguments[0]}\n{done.stdout}{done.stderr}")
        return done.stdout if done.returncode == 0 else ""


def bars(result: dict[str, Any]) -> dict[str, bool]:
    """Judge the result. A peer that does not resume or reach its rounds has already ended the lab with an error."""
    peers = result["peers"].values()
    scanned = result["peers"]["windows-scanned"]
    session_ends = [result["closed_console"], result["signed_out"]]
    sudden_ends = [*result["kills"], *session_ends]
    return {
        "all digests are equal": not result["rounds_with_different_digests"],
        "every log was rotated": all(peer["has_rotated_log"] for peer in peers),
        "checkpoints were pruned": scanned["checkpoints_kept"] < scanned["checkpoints_written"],
        "results were pruned": 0 < scanned["results_kept"] < scanned["committed_rounds"] / 2,
        "the scanner ended no node": result["files_held_by_scanner"] > 0 and not result["restarts_during_scans"],
        "no checkpoint failed": not any(peer["checkpoints_failed"] for peer in peers),
        "every peer kept its key": all(peer["identities"] == 1 for peer in peers),
        "no process remained": not any(end["remaining_processes"] for end in sudden_ends),
        "the ledger always verified": all(end["ledger_verifies"] for end in sudden_ends),
        "a closed console and a sign-out stopped the peer cleanly": all(end["stopped_cleanly"] for end in session_ends),
        "all commands work": all(result["commands"].values()),
    }


def run_mixed(wine: Wine, *, rounds: int, kills: int, seed: int) -> dict[str, Any]:
    with wine.second_machine() as wine_of_killed:
        return train_through_disruptions(MixedRun(wine, wine_of_killed), rounds=rounds, kills=kills, seed=seed)


def train_through_disruptions(run: MixedRun, *, rounds: int, kills: int, seed: int) -> dict[str, Any]:
    began_s = time.monotonic()
    run.start_peers(rounds)
    run.make_voter(run.scanned)

    result: dict[str, Any] = {"round_seconds": ROUND_S, "state_folder": STATE_NAME}
    for name, action in (("closed_console", "close"), ("signed_out", "sign-out")):
        result[name] = run.end_session(action)
        print_progress(f"{name}: {result[name]}")

    starts_before_scans = len(run.scanned.events_of(events.NodeStarted))
    scanner = run.start_scanner()
    result["server_restart"] = run.restart_server()
    print_progress(f"the server has restarted: {result['server_restart']}")
    result["commands"] = run.try_commands()
    print_progress(f"commands that work: {result['commands']}")
    result["kills"] = kill_repeatedly(run, kills, seed)
    run.wait_for_rounds(rounds)
    result["peers"] = {peer.name: describe(peer) for peer in run.peers}
    result["restarts_during_scans"] = len(run.scanned.events_of(events.NodeStarted)) - starts_before_scans

    digests = run.digests_by_round()
    result["rounds"] = len(digests)
    result["rounds_with_different_digests"] = [number for number, values in digests.items() if len(values) > 1]
    result["files_held_by_scanner"] = sum(map(int, scanner.output.read_bytes().split()))
    result["seconds"] = round(time.monotonic() - began_s)
    result["bars"] = bars(result)
    return result | {"passed": all(result["bars"].values())}


def run_service(wine: Wine) -> dict[str, Any]:
    """Let the user of `service_user.py` join a run that has only its server."""
    folder = wine.drive / "service"
    server, invite = start_server(folder)
    output = wine.output_of(PYTHON, "-m", "tests.lab.windows.service_user", invite, folder / STATE_NAME)
    server.process.kill()
    assert not server.remaining_processes()
    result = json.loads(output)
    return result | {"passed": all(result["bars"].values())}
