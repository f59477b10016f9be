"""Starts one confined command, on request below a filter that makes this kernel look like a poorer one. A program.

    python start_one.py {"command", "data", "scratch", "programs", "required", "absent": {system call: error number}}

The optional key "more" has further arguments of `start_sandboxed`.

Prints what the launcher told the node (one JSON line, or nothing), then its exit code and what it complained of.
"""

import json
import socket
import subprocess
import sys
from pathlib import Path

from swarm.node.lifecycle.spawn import make_shared_fd
from swarm.sandbox import kernel, seccomp
from swarm.sandbox.start import Scratch, start_sandboxed


def main() -> None:
    asked = json.loads(sys.argv[1])
    kernel.forbid_new_privileges()
    for name, code in asked["absent"].items():
        seccomp.install(seccomp.refusing_filter([name], code))
    node, trainer = socket.socketpair()
    process = start_sandboxed(
        asked["command"],
        control_fd=trainer.fileno(),
        shared_fd=make_shared_fd(),
        programs=asked["programs"],
        data=[Path(path) for path in asked["data"]],
        scratch=Scratch(Path(asked["scratch"])),
        output=subprocess.DEVNULL,
        errors=subprocess.PIPE,
        required=asked["required"],
        withheld=("SECRET",),
        **asked.get("more", {}),
    )
    trainer.close()
    print(process.pid, flush=True)
    _, errors = process.communicate()
    reported = node.recv(65536)
    print(json.dumps([json.loads(reported) if reported else None, process.returncode, errors.decode()]))


if __name__ == "__main__":
    main()
