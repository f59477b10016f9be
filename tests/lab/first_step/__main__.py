"""Times `tapestry join` up to its first step, in turns with a bare script: `make lab NAME=first_step TEXT=FILE`.

The run is founded with `--adopt` and served on loopback, by a new server in each turn. The volunteer and the script
have their default settings. The script finds the model on the disk, and the volunteer starts in these ways:

    new       with an empty state folder and an empty Hugging Face cache, so it downloads the model from the server
    again     with the state folder that `new` has left
    cached    with an empty state folder, and the model in its Hugging Face cache
    adopted   the same with `--adopt FOLDER`, so that it must convert that model instead of downloading it

`new` is also followed to its next report of a step, because work that was merely put off would show there.
"""

import argparse
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.harness import Sample, fingerprint, median_of, print_progress, spread, to_json
from peers.models.hub import find_cached_snapshot
from swarm import events
from swarm.charter import files
from swarm.charter.manifest import Charter
from tests.processes.commands import (
    COMMAND,
    ENVIRONMENT,
    Peer,
    RunningCommand,
    kill_all_processes,
    run_as_process,
    wait_for,
    wait_for_bootstrap,
)
from tests.summary import write_summary

STARTS = ("new", "again", "cached", "adopted")
_LISTEN = ("--listen", "/ip4/127.0.0.1/tcp/0")
_WITH_DEFAULTS = ("env", "-u", "OMP_NUM_THREADS", "-u", "TAPESTRY_DEDICATED")
"""A prefix for commands that removes the settings of our tests."""


def found(model: str, text: Path, folder: Path) -> Path:
    """Found a public run for two PCs, and return its charter file."""
    (folder / "text").mkdir()
    shutil.copy(text, folder / "text")
    packed = folder / "packed"
    two_pcs = ("--peers", 2, "--tflops", 0.05)
    for arguments in (
        ("corpus", "pack", folder / "text", "--out", packed, "--tokenizer", model, "--licence", "CC0-1.0"),
        ("found", folder / "run", "--name", "first step", "--corpus", packed, "--public", "--adopt", model, *two_pcs),
    ):
        result = run_as_process(*arguments)
        assert result.returncode == 0, result.stderr
    return folder / "run" / "charter.toml"


def time_bare_script(charter: Charter, text: Path) -> float:
    """Return the seconds from the script's start to the end of its step."""
    training = charter.training
    weights = find_cached_snapshot(charter.model.origin)
    arguments = (Path(__file__).with_name("bare.py"), weights, text, training.batch_size, training.sequence_length)
    command = [*_WITH_DEFAULTS, sys.executable, *map(str, arguments)]
    began_at = time.time()
    result = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, check=True)
    return float(result.stdout) - began_at


def time_join(peer: Peer, began_at: float, *, reports: int) -> Sample:
    """Wait until a volunteer has reported steps this often. Return when they came, and its log's longest pause."""
    printed_at = [began_at]
    output = ""

    def has_stepped() -> bool:
        nonlocal output
        assert peer.is_running, peer.stderr
        if peer.output != output:
            output = peer.output
            printed_at.append(time.time())
        return len(peer.events_of(events.TrainingProgress)) >= reports

    wait_for("the first step", has_stepped)
    printed_at.append(time.time())
    lines = (peer.state / "events.jsonl").read_bytes().split(b"\n")[:-1]
    stamps = [stamped for stamped in map(events.decode_line, lines) if stamped.at > began_at]

    def seconds_to(kind: type[events.Event]) -> list[float]:
        return [stamped.at - began_at for stamped in stamps if isinstance(stamped.event, kind)]

    steps_s = seconds_to(events.TrainingProgress)[:reports]
    return {
        **dict(zip(("first_step_s", "second_step_s"), steps_s, strict=False)),
        "model_here_s": seconds_to(events.StateReady)[0],
        "trainer_ready_s": seconds_to(events.TrainerReady)[0],
        "longest_silence_s": max(later - earlier for earlier, later in pairwise(printed_at)),
    }


def time_starts(charter_file: Path, starts: Sequence[str]) -> dict[str, Sample]:
    """Start a server, and then a volunteer in each of these ways with one state folder. Return each start's figures."""
    weights = find_cached_snapshot(files.read(charter_file).charter.model.origin)
    samples: dict[str, Sample] = {}
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        from_round_zero = ("--state", home / "server", "--anyway")
        server = RunningCommand("bootstrap", "--charter", charter_file, *from_round_zero, *_LISTEN, "--json")
        stack.callback(kill_all_processes, server)
        invite = wait_for_bootstrap(server)["invite"]

        for start in starts:
            command = [*_WITH_DEFAULTS, f"XDG_STATE_HOME={home}"]
            if start in ("new", "again"):
                command.append(f"HF_HUB_CACHE={home / 'empty-cache'}")
            options = ("--adopt", weights) if start == "adopted" else ()

            began_at = time.time()
            peer = Peer(home / "peer", invite, *_LISTEN, *options, subcommand="join", command=[*command, *COMMAND])
            stack.callback(kill_all_processes, peer)
            samples[start] = time_join(peer, began_at, reports=2 if start == "new" else 1)
            if start != starts[-1]:
                assert peer.end(signal.SIGINT) == 0, peer.stderr
    return samples


@contextmanager
def busy_processes(count: int) -> Generator[None]:
    """Keep this many other programs computing. Each has its own session, as a desktop's programs have."""
    with ExitStack() as stack:
        for _ in range(count):
            process = subprocess.Popen([sys.executable, "-c", "while True: pass"], start_new_session=True)
            stack.enter_context(process)
            stack.callback(process.kill)
        yield


def measure(charter_file: Path, text: Path, starts: Sequence[str], turns: int) -> dict[str, Any]:
    """Let the script and the volunteer take turns, and return the medians with their ranges."""
    charter = files.read(charter_file).charter
    starts_by_folder = [[start for start in starts if start in ("new", "again")]]
    starts_by_folder += [[start] for start in starts if start not in ("new", "again")]

    samples: dict[str, list[Sample]] = {name: [] for name in ("bare", *starts)}
    for turn in range(1, turns + 1):
        figures: dict[str, Sample] = {"bare": {"first_step_s": time_bare_script(charter, text)}}
        for in_one_folder in starts_by_folder:
            figures |= time_starts(charter_file, in_one_folder)
        for name, sample in figures.items():
            samples[name].append(sample)
            print_progress(f"turn {turn} of {turns}, {name}: {sample['first_step_s']:.1f} s")

    bare_s = median_of(samples["bare"], "first_step_s")
    rows: dict[str, Any] = {}
    for name, of_start in samples.items():
        medians = {figure: median_of(of_start, figure) for figure in of_start[0]}
        rows[name] = {**medians, "ratio": medians["first_step_s"] / bare_s, "spread": spread(of_start)}
    return {"batch": [charter.training.batch_size, charter.training.sequence_length], "rows": rows}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", type=Path, help="a text file, such as Tiny Shakespeare")
    parser.add_argument("--model", default="EleutherAI/pythia-14m")
    parser.add_argument("--also", nargs="*", choices=STARTS[1:], default=STARTS[1:], help="the starts besides `new`")
    parser.add_argument("--busy", type=int, default=0, help="the number of other programs that compute meanwhile")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()

    machine = fingerprint()
    with tempfile.TemporaryDirectory() as folder:
        charter_file = found(options.model, options.text, Path(folder))
        with busy_processes(options.busy):
            figures = measure(charter_file, options.text, ("new", *options.also), options.turns)

    settings = {"text": options.text.name, "model": options.model, "busy": options.busy, "turns": options.turns}
    print(to_json(settings | figures))
    write_summary(options.out, machine, "make lab NAME=first_step TEXT=FILE", settings | figures)


if __name__ == "__main__":
    main()
