"""A program that plays a node: it starts one command in the sandbox and waits for it.

    python stand_in_node.py REQUEST_JSON

`build_node_command` in launch.py writes the request. The program prints two lines: at once the process id of the
launcher, which builds the sandbox, and in the end the fields of a `SandboxResult` as JSON.
"""

import json
import socket
import subprocess
import sys
from pathlib import Path

from swarm.platform.memory import make_shared_fd
from swarm.sandbox import kernel, seccomp
from swarm.sandbox.start import Scratch, start_sandboxed

MAX_REPORT_BYTES = 65536


def main() -> None:
    request = json.loads(sys.argv[1])

    # The launcher inherits these filters, so that it sees an older or more restricted host.
    kernel.forbid_new_privileges()
    for system_call, error_number in request["failing_calls"].items():
        seccomp.install(seccomp.refusing_filter([system_call], error_number))

    node_socket, trainer_socket = socket.socketpair()
    launcher = start_sandboxed(
        request["command"],
        control_fd=trainer_socket.fileno(),
        shared_fd=make_shared_fd(),
        programs=request["programs"],
        data=[Path(path) for path in request["data"]],
        scratch=Scratch(Path(request["scratch"])),
        output=subprocess.DEVNULL,
        errors=subprocess.PIPE,
        required=request["required"],
        withheld=("SECRET",),
        **request["sandbox_options"],
    )
    trainer_socket.close()
    print(launcher.pid, flush=True)

    _, stderr = launcher.communicate()
    report_line = node_socket.recv(MAX_REPORT_BYTES)
    report = json.loads(report_line) if report_line else None
    print(json.dumps({"report": report, "exit_code": launcher.returncode, "stderr": stderr.decode()}))


if __name__ == "__main__":
    main()
