"""A stand-in for the system calls with which NVIDIA's driver starts, as its users have traced them.

A sandbox that forbids one of these calls would break CUDA. As a program, this file replaces `peers.machine.device`: it
makes the calls, and prints a description of $CARDS cards. $DRIVER_READS and $DRIVER_LISTS name a file and a folder that
a more demanding driver needs. It imports only the standard library.
"""

import json
import os
import socket
import sys
import tempfile
import threading
from contextlib import suppress
from pathlib import Path

_RANK_BYTES = 2**23
"""The shared memory that NCCL takes for each rank, unless it is told to use sockets."""


def start() -> None:
    """Make the driver's first system calls, and raise OSError where `cuInit` would fail."""
    _open_devices()
    _use_unix_sockets()
    _name_a_thread()
    _allocate_shared_memory()

    needed_file = os.environ.get("DRIVER_READS")
    if needed_file:
        Path(needed_file).read_bytes()
    needed_folder = os.environ.get("DRIVER_LISTS")
    if needed_folder:
        next(Path(needed_folder).iterdir())


def _open_devices() -> None:
    is_wsl = Path("/dev/dxg").exists()
    if is_wsl:
        Path("/usr/lib/wsl/lib/libcuda.so.1").read_bytes()
    devices = ("dxg",) if is_wsl else ("nvidiactl", "nvidia0", "nvidia-uvm")
    for name in devices:
        os.close(os.open(f"/dev/{name}", os.O_RDWR))


def _use_unix_sockets() -> None:
    """Look for the daemon of NVIDIA's Multi-Process Service, which is absent, and listen on an abstract socket."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as client, suppress(FileNotFoundError):
        client.connect(f"{tempfile.gettempdir()[:40]}/no-mps-daemon")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"\0stand-in-uvmfd-{os.urandom(8).hex()}")
        listener.listen()


def _name_a_thread() -> None:
    """Name another thread, which takes a write to /proc."""
    is_named = threading.Event()
    thread = threading.Thread(target=is_named.wait, daemon=True)
    thread.start()
    Path(f"/proc/self/task/{thread.native_id}/comm").write_text("cuda-EvtHandlr")
    is_named.set()


def _allocate_shared_memory() -> None:
    has_several_ranks = os.environ.get("WORLD_SIZE", "1") != "1"
    nccl_uses_shared_memory = has_several_ranks and os.environ.get("NCCL_SHM_DISABLE") != "1"
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as shared:
        os.posix_fallocate(shared.fileno(), 0, _RANK_BYTES if nccl_uses_shared_memory else 4096)


if __name__ == "__main__":
    try:
        start()
    except OSError as error:
        sys.exit(f"error 304: {error}")
    card = {"kind": "cuda", "name": "Stand-in GPU", "memory_bytes": 2**34, "precisions": ["fp32", "bf16"]}
    print(json.dumps(card | {"count": int(os.environ.get("CARDS", "1"))}))
