"""Builds the Windows wheel, installs it under Wine, and tests it there beside Linux peers.

    install   builds the wheel and installs it with uv; the other parts use the last installation
    kernels   compares the bits of the kernels with Linux's
    tests     runs the tests that apply to Windows
    gpu       runs scripts/gpu.cmd on the CPU
    service   installs the background service, and starts a game
    run       trains with two Windows peers and two Linux peers, through kills and other disruptions

It needs micromamba, and Debian's wine, wine64, gcc-mingw-w64-x86-64-win32 and iproute2. Wine cannot show a GPU, the
behaviour of NTFS or of Windows' defences, nor any speed.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from benchmarks.harness import fingerprint, print_progress, save, to_json
from tests.lab.windows.kernel_bits import all_digests
from tests.lab.windows.mixed_run import run_mixed, run_service
from tests.lab.windows.wine import LIMIT_S, PYTHON, TAPESTRY, Wine, missing_programs
from tests.paths import ROOT

PARTS = ("install", "kernels", "tests", "gpu", "service", "run")


def install(wine: Wine) -> dict[str, Any]:
    wine.install()
    version = wine.output_of(TAPESTRY, "--version").split()[-1]
    return {"passed": f"-{version}-" in wine.wheel.name, "wheel_bytes": wine.wheel.stat().st_size}


def compare_kernels(wine: Wine) -> dict[str, Any]:
    on_linux = all_digests()
    builds = ("chosen", "baseline")
    different = []
    for build in builds:
        on_windows = json.loads(wine.output_of(PYTHON, "-m", "tests.lab.windows.kernel_bits", build))
        different += [f"{build}: {case}" for case in on_linux if on_windows[case] != on_linux[case]]
    return {"passed": not different, "cases": len(builds) * len(on_linux), "different": different}


def run_tests(wine: Wine) -> dict[str, Any]:
    report = wine.drive / "tests.xml"
    report.unlink(missing_ok=True)
    done = wine.run(PYTHON, "-m", "tests.portable", "--tb=short", "--junitxml", report, limit_s=2 * LIMIT_S)
    print_progress(done.stdout + done.stderr)
    counts = ElementTree.parse(report).getroot()[0].attrib
    totals = {name: int(counts[name]) for name in ("tests", "failures", "errors", "skipped")}
    return {"passed": done.returncode == 0, **totals}


def check_device(wine: Wine) -> dict[str, Any]:
    """Run the counterpart of `make gpu` in a copy of the files in git's index."""
    report = wine.drive / "gpu.json"
    report.unlink(missing_ok=True)
    clone = wine.drive / "clone"
    shutil.rmtree(clone, ignore_errors=True)
    subprocess.run(["git", "checkout-index", "--all", f"--prefix={clone}/"], cwd=ROOT, check=True)
    script = ("cmd", "/c", clone / "scripts/gpu.cmd")
    done = wine.run(*script, "--device", "cpu", "--patience", 5, "--out", report, limit_s=4 * LIMIT_S)
    print_progress(done.stdout + done.stderr)
    checks = json.loads(report.read_bytes())["checks"]
    failed = {name: check["cause"] for name, check in checks.items() if not check["passed"]}
    return {"passed": done.returncode == 0 and not failed, "checks": list(checks), "failed": failed}


def run_parts(wine: Wine, options: argparse.Namespace) -> bool:
    """Run the chosen parts, write a result file for each, and return whether all have passed."""
    functions = {
        "install": install,
        "kernels": compare_kernels,
        "tests": run_tests,
        "gpu": check_device,
        "service": run_service,
        "run": partial(run_mixed, rounds=options.rounds, kills=options.kills, seed=options.seed),
    }
    verdicts = []
    for part in sorted(options.parts, key=PARTS.index):
        print_progress(f"== {part}")
        command = f"python -m tests.lab.windows --parts {part}"
        if part == "run":
            command += f" --rounds {options.rounds} --kills {options.kills} --seed {options.seed}"
        result = {"command": command, "machine": fingerprint(), "wheel": wine.wheel.name}
        result["wine"] = wine.output_of("--version").split()[0]
        result |= functions[part](wine)
        verdicts.append(result["passed"])

        print(to_json(result), flush=True)
        if options.out:
            save(options.out, part, result)
    return all(verdicts)


def restart_in_namespaces() -> None:
    """Start this command again without a network, and so that all its processes end with it."""
    as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
    namespaces = ["--net", "--pid", "--fork", "--kill-child", "--mount-proc", *as_root]
    # The shell remains as process 1, which collects the orphans that Wine makes of all its processes.
    script = 'ip link set lo up && "$@"; exit $?'
    command = [sys.executable, *sys.orig_argv[1:], "--inside"]
    os.execvp("unshare", ["unshare", *namespaces, "sh", "-c", script, "sh", *command])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--folder", type=Path, default=ROOT / ".cache/windows", help="keeps the installation and logs")
    parser.add_argument("--out", type=Path, help="a folder for the results")
    parser.add_argument("--rounds", type=int, default=200, help="the rounds that every peer must commit")
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1, help="chooses the moments of the kills")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    wine = Wine(options.folder)

    if not options.inside:
        missing = missing_programs()
        if missing:
            sys.exit(f"missing programs: {', '.join(missing)}. `--help` names their packages")
        if "install" in options.parts:
            print_progress("building the wheel and downloading its dependencies")
            wine.build_and_download()
        elif not wine.drive.exists():
            sys.exit(f"nothing is installed in {wine.folder}: begin with `--parts install`")
        restart_in_namespaces()

    with wine.booted():
        sys.exit(0 if run_parts(wine, options) else 1)


if __name__ == "__main__":
    main()
