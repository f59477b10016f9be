"""`make lab NAME=service`: a new user types the two lines of a run's page, and the peer counts in rounds as a service.

It must count again after kills, a reboot, and an upgrade that first meets a full disk. The lab installs the committed
code, and needs root, uv, debootstrap and systemd-nspawn. Exit code 1 if a bar is missed.
"""

import argparse
import html
import json
import re
import shutil
import signal
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil

from benchmarks.harness import fingerprint, print_progress, to_json
from swarm import events
from tests.lab.service.container import UID, USER, CommandResult, Container, call
from tests.paths import ROOT
from tests.processes.commands import COMMAND, Peer, wait_for, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL, write_labelled_text

DESCRIPTION = '<script>alert("x")</script> [red]A toy[/red] & **more**'
SOURCE = "srv/tapestry.git"


def provide(pc: Container, torch_wheel: Path | None) -> None:
    """Put uv and the repository on the PC. With a wheel of torch, also add Python, so that uv needs only PyPI."""
    shutil.copy(shutil.which("uv") or sys.exit("this lab needs uv"), pc.root / "usr/local/bin")
    call("git", "clone", "--bare", "--single-branch", f"file://{ROOT}", pc.root / SOURCE)
    call("chown", "-R", UID, pc.root / SOURCE)
    if torch_wheel:
        provide_python(pc)
        shutil.copy(torch_wheel, pc.root / "srv")
        (pc.root / "srv/torch.txt").write_text(f"torch @ file:///srv/{torch_wheel.name}\n")
        (pc.root / "etc/profile.d/uv.sh").write_text("export UV_OVERRIDE=/srv/torch.txt UV_PYTHON_DOWNLOADS=never\n")


def provide_python(pc: Container) -> None:
    """Copy this lab's Python to the PC, because Debian's is too old, and uv would download another from GitHub."""
    prefix = Path(sys.base_prefix).resolve()
    if sys.version_info[:2] != (3, 14) or prefix.is_relative_to("/usr"):
        sys.exit("with --torch-wheel, run this lab on a Python 3.14 that can be copied, such as one from uv")
    shutil.copytree(prefix, pc.root / "opt/python", symlinks=True)
    (pc.root / "usr/local/bin/python3.14").symlink_to("/opt/python/bin/python3.14")


def found_run(pc: Container, folder: Path, stack: ExitStack) -> tuple[Peer, str]:
    """Returns the run's server, which listens in the PC's network, and its page."""
    (folder / "model.json").write_text(json.dumps(TINY_MODEL))
    call(*COMMAND, "corpus", "pack", write_labelled_text(folder / "text", "ada"), "--out", folder / "packed")
    call(
        *(
            *COMMAND,
            "found",
            folder / "run",
            "--name",
            "spring",
            "--config",
            folder / "model.json",
            "--open",
            "--keep-training",
        ),
        *("--corpus", folder / "packed", "--batch-size", 2, "--sequence-length", 32, "--round-seconds", 2),
        *("--description", DESCRIPTION, "--contact", "Ada <ada@example.org>", "--install-from", f"file:///{SOURCE}"),
    )
    argv = ("--charter", folder / "run/charter.toml", "--json", "--listen", LOOPBACK)
    server = Peer(folder / "server", *argv, subcommand="bootstrap", command=("ip", "netns", "exec", pc.name, *COMMAND))
    stack.callback(server.kill)
    wait_for_bootstrap(server)
    call(*COMMAND, "page", folder / "server", "--out", folder / "site", "--state", folder / "sums")
    return server, (folder / "site/index.html").read_text()


def check_output(result: CommandResult, *, fails: bool = False) -> str:
    """Print and return a command's output, after checking that it failed if and only if `fails`."""
    text = (result.stdout + result.stderr).strip()
    print_progress(text[-2500:])
    assert bool(result.returncode) == fails, text
    return text


def volunteer(pc: Container, server: Peer, install: str, line: str) -> dict[str, Any]:
    """Install the service, put it through kills, a reboot, a full disk and an upgrade, and return what was seen."""
    seconds: dict[str, int] = {}
    seen: dict[str, Any] = {"seconds_to_two_counted_rounds_after": seconds}

    def counted() -> list[events.RoundCommitted]:
        return [event for event in server.events_of(events.RoundCommitted) if event.trained]

    def counts_after(what: str) -> None:
        # one round may have been under way
        before = len(counted())
        began_s = time.monotonic()
        wait_for(f"rounds after {what}", lambda: len(counted()) >= before + 2 or time.sleep(1), limit_s=600)
        seconds[what] = round(time.monotonic() - began_s)
        print_progress(f"counts {seconds[what]} s after {what}")

    seen["version"] = check_output(pc.run_as_user("tapestry --version"))
    seen["has_compiler"] = not pc.run_as_user("command -v cc gcc g++ clang").returncode
    seen["without_systemd"] = check_output(pc.run_as_user_online(line), fails=True)
    check_output(pc.run_as_user(line))
    counts_after("install and logout")
    seen["status"] = check_output(pc.run_as_user("tapestry status"))
    seen["second_service"] = check_output(pc.run_as_user(f"{line} --state second"), fails=True)
    for number in (signal.SIGKILL, signal.SIGTERM):
        processes = pc.service_processes()
        assert processes
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
        counts_after(f"{number.name} to all its processes")
        assert not any(process.is_running() for process in processes)
    pc.power_off()
    pc.boot()
    counts_after("a reboot")
    seen["sessions_after_reboot"] = check_output(pc.as_root("loginctl", "list-sessions", "--no-legend")).count(USER)

    commit = "git -c user.name=a -c user.email=a@example.org commit-tree -p HEAD -m next HEAD^{tree}"
    check_output(pc.run_as_user_online(f"cd /{SOURCE} && git update-ref HEAD $({commit})"))
    filler = pc.fill_disk()
    upgrade = f"{install} --upgrade-package tapestry-swarm"
    seen["full_disk"] = {
        "upgrade": check_output(pc.run_as_user_online(upgrade), fails=True),
        "version": check_output(pc.run_as_user("tapestry --version")),
        "status": check_output(pc.run_as_user("sleep 10; tapestry status")),
    }
    filler.unlink()
    counts_after("the disk has room again")
    seen["paused"] = check_output(pc.run_as_user("tapestry pause > /dev/null; sleep 5; tapestry status"))
    check_output(pc.run_as_user_online(upgrade))
    seen["upgraded_version"] = check_output(pc.run_as_user("tapestry --version"))
    check_output(pc.run_as_user(line))
    counts_after("an upgrade")

    (log,) = pc.home.glob(".local/state/tapestry/run-*/events.jsonl")
    ready = (
        events.decode_line(log_line).event
        for log_line in log.read_bytes().splitlines()
        if b'"TrainerReady"' in log_line
    )
    seen["sandboxes"] = sorted({event.isolation for event in ready})
    seen["peer_ids"] = len({peer for event in counted() for peer in event.trained})
    seen["remove"] = check_output(pc.run_as_user("tapestry service remove --delete"))
    seen["processes_left"] = len(pc.service_processes())
    seen["files_left"] = pc.run_as_user("find .config .local/state .cache/tapestry ! -type d").stdout.split()
    return seen


def bars(seen: dict[str, Any], page: str) -> dict[str, bool]:
    """Return for each target whether it is met. Missing rounds need none, because they end the lab earlier."""
    full = seen["full_disk"]
    return {
        "the description stays text": html.escape(DESCRIPTION) in page and "<script" not in page,
        "one peer counts throughout, without a compiler": seen["peer_ids"] == 1 and not seen["has_compiler"],
        "it starts at boot without a login": not seen["sessions_after_reboot"],
        "its trainer is confined": seen["sandboxes"] == ["confined"],
        "without systemd, the remedy is named": "nohup" in seen["without_systemd"],
        "a second service is refused with the remedy": "service remove" in seen["second_service"],
        "a full disk leaves the old version": "No space" in full["upgrade"] and full["version"] == seen["version"],
        "status names the full disk": "disk is full" in full["status"],
        "an upgrade upgrades": seen["upgraded_version"] > seen["version"],
        "nothing is left": not seen["processes_left"] and not seen["files_left"],
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--debian", type=Path, default=ROOT / ".cache/debian", help="keeps the pristine system")
    parser.add_argument("--torch-wheel", type=Path, help="replaces PyTorch's index, where that cannot be reached")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    wheel = f" --torch-wheel {options.torch_wheel.name}" if options.torch_wheel else ""
    result: dict[str, Any] = {"command": f"python -m tests.lab.service{wheel}", "machine": fingerprint()}
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:
        pc = Container(options.debian, Path(scratch), stack)
        provide(pc, options.torch_wheel)
        pc.boot()
        server, page = found_run(pc, Path(scratch), stack)
        install, join = result["lines"] = [
            html.unescape(code_text) for code_text in re.findall("<pre><code>(.*?)<", page)
        ]
        result["tools"] = check_output(pc.run_as_user("uv --version; systemctl --version | head -1")).splitlines()
        check_output(pc.run_as_user_online(install))
        result |= volunteer(pc, server, install, join)
    met = bars(result, page)
    text = to_json(result | {"bars": met})
    print(text)
    if options.out:
        options.out.write_text(text + "\n")
    return 0 if all(met.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
