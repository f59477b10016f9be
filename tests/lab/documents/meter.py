"""Reads one file in this fresh process, and prints the CPU time and peak memory of it and its children as JSON.

Usage: python -m tests.lab.documents.meter {tapestry,pypdf} FILE READINGS [SMALL_FILE]

If a small file is given, it is read first and not timed, so that imports and starting a parser do not hide the growth.
The process then prints a line, and begins when its input is closed. All meters run on the same core.
"""

import json
import os
import re
import resource
import sys
from pathlib import Path

import psutil

from peers.documents.remarks import Remarks
from swarm.errors import DataError
from tests.lab.documents.readers import read_with_pypdf, training_text


def _live_processes() -> list[psutil.Process]:
    this = psutil.Process()
    return [this, *(child for child in this.children(recursive=True) if child.status() != psutil.STATUS_ZOMBIE)]


def _cpu_s() -> float:
    all_times = [process.cpu_times() for process in _live_processes()]
    return sum(times.user + times.system + times.children_user + times.children_system for times in all_times)


def _peak_bytes() -> int:
    """Return the sum of each process's own peak. That is an upper bound, since the peaks need not coincide."""
    total_kib = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss  # the largest child that has ended
    for process in _live_processes():
        status = Path(f"/proc/{process.pid}/status").read_text()
        total_kib += int(re.findall(r"VmHWM:\s*(\d+)", status)[0])
    return 1024 * total_kib


def _read(reader: str, path: Path) -> int:
    """Return the number of bytes that would be learnt, which is zero if the file is refused."""
    if reader == "pypdf":
        return len(read_with_pypdf(path).text.encode())
    try:
        return sum(len(part) for part in training_text(path, Remarks()))
    except DataError:
        return 0


def main() -> None:
    reader, name, count, *small_files = sys.argv[1:]
    readings = int(count)
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    for small_file in small_files:
        _read(reader, Path(small_file))
    print("ready", flush=True)
    sys.stdin.read()

    start_s = _cpu_s()
    text_bytes = _read(reader, Path(name))
    peak_bytes = _peak_bytes()
    for _ in range(readings - 1):
        _read(reader, Path(name))
    cpu_s = (_cpu_s() - start_s) / readings
    print(json.dumps({"cpu_s": round(cpu_s, 4), "peak_bytes": peak_bytes, "text_bytes": text_bytes}))


if __name__ == "__main__":
    main()
