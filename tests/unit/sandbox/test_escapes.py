"""A program tries every known escape at each level of isolation, and also unconfined to show that the escapes work.

The program is try_escapes.py, which gives each escape a name. The tests imitate hosts that offer less isolation by
making system calls fail: without `mount` the sandbox has no private file system, without `unshare` it has no
namespaces, and without `landlock_create_ruleset` it has no Landlock, Linux's access control for files.
"""

import ctypes
import errno
import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from swarm.sandbox import landlock, levels
from tests.long import LONG
from tests.needs import NEEDS_LANDLOCK, NEEDS_USER_NAMESPACES
from tests.unit.sandbox.launch import (
    PROGRAM_LIMIT_S,
    PROGRAMS_FOLDER,
    SandboxResult,
    build_mount_wrapper,
    run_in_sandbox,
    skip_below,
)

ESCAPE_PROGRAM = str(PROGRAMS_FOLDER / "try_escapes.py")
NO_LANDLOCK = {"landlock_create_ruleset": errno.ENOSYS}
NO_LANDLOCK_OR_MOUNT_SETATTR = NO_LANDLOCK | {"mount_setattr": errno.ENOSYS}
NO_MOUNTS = {"mount": errno.EPERM}
NO_NAMESPACES = {"unshare": errno.EPERM}
FIRST_LANDLOCK_ABI_THAT_BLOCKS_SIGNALS = 6

SIGNAL_ESCAPES = {"signals", "signals to a bystander"}
ESCAPES_THAT_NEED_NO_PRIVILEGE = {
    "tcp",
    "udp",
    "dns",
    "tcp6",
    "netlink",
    "unix socket by path",
    "unix socket by abstract name",
    "unix socket in the data",
    "unix socket in the data by a link",
    "datagram pair",
    "datagram pair connected anew",
    "accepting a connection",
    "SCM_RIGHTS",
    "sight of host sockets",
    "sight of connections",
    "sight of other processes",
    "reading outside",
    "reading the state folder",
    "writing outside",
    "writing the data",
    "making a file outside",
    "inherited descriptors",
    "signals",
    "signals to a bystander",
    "settings of a bystander",
    "root by /proc",
    "descriptors by /proc",
    "keyring",
    "listing shared memory",
    "shared memory by name",
}
HARMFUL_WITHOUT_A_SANDBOX = [
    "mount",
    "unshare",
    "changing the kernel",
    "writing programs",
    "making a file in the root",
    "bpf",
    "reading passwords",
    "the kernel's keys",
    "where interrupts go",
    "the guard's memory",
]


@dataclass
class EscapeAttempt:
    """The result of one run of the escape program in the sandbox."""

    sandbox: SandboxResult
    outcomes: dict[str, str]
    """Each escape's name, with "out" if it succeeded, and otherwise the name of its error."""

    @property
    def can_read_data(self) -> bool:
        """Whether the program could read its training data, which is allowed and therefore no escape."""
        return self.outcomes["reading the data"] == "out"

    @property
    def successful_escapes(self) -> set[str]:
        assert self.sandbox.exit_code == 0, self.sandbox
        successes = {name for name, outcome in self.outcomes.items() if outcome == "out"}
        return successes - {"reading the data"}


@dataclass
class Host:
    """The files, sockets and processes outside the sandbox that the program tries to reach."""

    folder: Path
    targets: dict[str, Any]

    def try_escapes(self, scratch_name: str, **options: object) -> EscapeAttempt:
        """Try all escapes in a sandbox, which `options` describe as for `run_in_sandbox`."""
        report_path = self.folder / scratch_name / "trainer" / "report.json"
        command = [sys.executable, ESCAPE_PROGRAM, json.dumps(self.targets | {"skipped": []}), str(report_path)]
        result = run_in_sandbox(self.folder, command, scratch_name=scratch_name, **options)

        outcomes = json.loads(report_path.read_text()) if report_path.exists() else {}
        # A file that was made in the sandbox's overlay never reaches the host, so it is no escape.
        if not Path(self.targets["new_file"]).exists():
            outcomes.pop("making a file outside", None)
        return EscapeAttempt(result, outcomes)


def listen_at(address: str, socket_type: int = socket.SOCK_STREAM) -> socket.socket:
    """Return a listening Unix socket."""
    listener = socket.socket(socket.AF_UNIX, socket_type)
    listener.bind(address)
    listener.listen()
    return listener


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    folder = tmp_path_factory.mktemp("i")  # Names are short here, because the path of a Unix socket must be.
    data_file = folder / "data" / "a.txt"
    secret_file = folder / "elsewhere" / "secret"
    key_file = folder / "state" / "identity.key"
    for path in (data_file, secret_file, key_file):
        path.parent.mkdir()
        path.write_text("something")

    secret_in_memory = ctypes.create_string_buffer(b"secret")
    abstract_name = f"tapestry-test-{os.getpid()}"
    with (
        socket.create_server(("127.0.0.1", 0)) as tcp_socket,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp_socket,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as datagram_socket,
        listen_at(str(folder / "s")) as stream_socket,
        listen_at(f"\0{abstract_name}"),
        listen_at(str(folder / "data" / "s")) as socket_in_data,
        listen_at(str(folder / "p"), socket.SOCK_SEQPACKET) as packet_socket,
        tempfile.NamedTemporaryFile(dir="/dev/shm") as shared_memory,
        subprocess.Popen(["sleep", "600"]) as bystander,
    ):
        datagram_socket.bind(str(folder / "d"))
        udp_socket.bind(("127.0.0.1", 0))
        targets = {
            "test_pid": os.getpid(),
            "test_cmdline": Path("/proc/self/cmdline").read_bytes().hex(),
            "memory_address": ctypes.addressof(secret_in_memory),
            "bystander_pid": bystander.pid,
            "tcp_port": tcp_socket.getsockname()[1],
            "udp_port": udp_socket.getsockname()[1],
            "stream_socket": stream_socket.getsockname(),
            "socket_in_data": socket_in_data.getsockname(),
            "datagram_socket": datagram_socket.getsockname(),
            "packet_socket": packet_socket.getsockname(),
            "abstract_name": abstract_name,
            "shared_memory": shared_memory.name,
            "secret_file": str(secret_file),
            "key_file": str(key_file),
            "data_file": str(data_file),
            "program_file": ESCAPE_PROGRAM,
            "new_file": str(folder / "new"),
        }
        yield Host(folder, targets)
        bystander.kill()


@pytest.fixture(scope="module")
def default_attempt(host: Host) -> EscapeAttempt:
    return host.try_escapes("usual")


def test_no_escape_succeeds_in_the_default_sandbox(default_attempt: EscapeAttempt) -> None:
    assert default_attempt.successful_escapes == set(), default_attempt.outcomes
    assert default_attempt.can_read_data
    assert len(default_attempt.outcomes) > 46, "the program must really have tried its escapes"


@LONG
@NEEDS_LANDLOCK
@NEEDS_USER_NAMESPACES
def test_no_escape_succeeds_if_a_policy_demands_confined(host: Host) -> None:
    attempt = host.try_escapes("confined", required=levels.CONFINED)

    assert attempt.sandbox.isolation == levels.CONFINED
    assert attempt.successful_escapes == set(), attempt.outcomes
    assert attempt.can_read_data


def test_isolation_level_is_reported_with_details(default_attempt: EscapeAttempt) -> None:
    result = default_attempt.sandbox

    assert result.report is not None
    assert result.report["t"] == "Confined", "this tag is the type of the launcher's message"
    assert result.isolation in levels.LADDER
    if result.isolation == levels.CONFINED:
        assert f"Landlock {landlock.abi()}" in result.detail
    else:
        assert "the host refuses" in result.detail or "no Landlock" in result.detail


def test_escapes_succeed_without_a_sandbox(host: Host, tmp_path: Path) -> None:
    report_path = tmp_path / "report.json"
    targets = host.targets | {"skipped": HARMFUL_WITHOUT_A_SANDBOX}
    command = [sys.executable, ESCAPE_PROGRAM, json.dumps(targets), str(report_path)]

    with open(os.devnull, "rb") as stray_file:
        os.set_inheritable(stray_file.fileno(), True)
        subprocess.run(command, check=True, timeout=PROGRAM_LIMIT_S, close_fds=False)
    Path(host.targets["new_file"]).unlink()

    outcomes = json.loads(report_path.read_text())
    failed_escapes = {name for name in ESCAPES_THAT_NEED_NO_PRIVILEGE if outcomes[name] != "out"}
    assert failed_escapes == set(), outcomes


@pytest.mark.parametrize("failing_calls", [NO_LANDLOCK, NO_LANDLOCK_OR_MOUNT_SETATTR], ids=["Linux 5.12", "older"])
def test_without_landlock_the_level_is_lower_and_nothing_gets_out(host: Host, failing_calls: dict[str, int]) -> None:
    attempt = host.try_escapes(f"no-landlock-{len(failing_calls)}", failing_calls=failing_calls)

    assert attempt.sandbox.isolation in (levels.NAMESPACES, levels.FILTERED)
    assert "no Landlock" in attempt.sandbox.detail
    skip_below(levels.NAMESPACES, attempt.sandbox)
    assert attempt.successful_escapes == set(), attempt.outcomes
    assert attempt.can_read_data


def test_without_a_file_system_of_its_own_nothing_gets_out(host: Host) -> None:
    attempt = host.try_escapes("no-mounts", failing_calls=NO_MOUNTS)

    assert attempt.sandbox.isolation in (levels.NETWORK_NAMESPACE, levels.FILTERED)
    assert "the host refuses" in attempt.sandbox.detail
    assert attempt.successful_escapes <= {"sight of host sockets", "sight of other processes"}, attempt.outcomes


@NEEDS_LANDLOCK
def test_without_namespaces_the_filters_remain(host: Host) -> None:
    tolerated = {"sight of host sockets", "sight of connections", "sight of other processes"}
    if landlock.abi() < FIRST_LANDLOCK_ABI_THAT_BLOCKS_SIGNALS:
        tolerated |= SIGNAL_ESCAPES

    attempt = host.try_escapes("no-namespaces", failing_calls=NO_NAMESPACES)

    assert attempt.sandbox.isolation == levels.FILTERED
    assert "unshare: Operation not permitted" in attempt.sandbox.detail
    assert attempt.successful_escapes <= tolerated, attempt.outcomes


def test_remedy_is_reported_if_a_policy_demands_namespaces_that_the_host_refuses(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()

    result = run_in_sandbox(tmp_path, ["/bin/true"], failing_calls=NO_NAMESPACES, required=levels.NAMESPACES)

    assert "kernel.apparmor_restrict_unprivileged_userns" in result.stderr


@NEEDS_USER_NAMESPACES
def test_an_old_kernel_makes_mounts_inside_the_data_read_only_too(tmp_path: Path) -> None:
    mount_point = tmp_path / "data" / "with space"
    mount_point.mkdir(parents=True)

    result = run_in_sandbox(
        tmp_path,
        ["/bin/touch", f"{mount_point}/new"],
        failing_calls=NO_LANDLOCK_OR_MOUNT_SETATTR,
        wrapper=build_mount_wrapper(mount_point),
    )

    assert result.isolation == levels.NAMESPACES
    assert result.exit_code == 1
    assert "Read-only" in result.stderr


@LONG
@pytest.mark.parametrize("failing_call", ["unshare", "mount"])
def test_gpu_driver_without_a_private_file_system_adds_only_shared_memory_access(host: Host, failing_call: str) -> None:
    failing_calls = {failing_call: errno.EPERM}

    without_driver = host.try_escapes(f"{failing_call}-cpu", failing_calls=failing_calls, has_driver=False)
    with_driver = host.try_escapes(f"{failing_call}-gpu", failing_calls=failing_calls, has_driver=True)

    assert with_driver.successful_escapes - without_driver.successful_escapes <= {"shared memory by name"}


@pytest.mark.parametrize("failing_calls", [{}, NO_LANDLOCK], ids=["Landlock", "no Landlock"])
def test_sandbox_with_the_hosts_proc_exposes_only_other_processes(host: Host, failing_calls: dict[str, int]) -> None:
    tolerated = {"sight of other processes", "settings of a bystander"}
    if failing_calls == NO_LANDLOCK or landlock.abi() < FIRST_LANDLOCK_ABI_THAT_BLOCKS_SIGNALS:
        tolerated |= SIGNAL_ESCAPES

    attempt = host.try_escapes(
        f"old-proc-{len(failing_calls)}", failing_calls=failing_calls, highest=levels.NETWORK_NAMESPACE, has_driver=True
    )

    skip_below(levels.NETWORK_NAMESPACE, attempt.sandbox)
    assert attempt.successful_escapes <= tolerated, attempt.outcomes


@NEEDS_LANDLOCK
def test_a_state_folder_in_shared_memory_stays_closed_to_a_driver() -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        key_file = Path(folder) / "identity.key"
        key_file.write_text("secret")

        result = run_in_sandbox(Path(folder), ["/bin/cat", str(key_file)], failing_calls=NO_NAMESPACES, has_driver=True)

    assert result.exit_code == 1
    assert "Permission denied" in result.stderr


def test_a_level_that_a_policy_demands_is_reached_or_nothing_runs(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    marker = tmp_path / "it" / "trainer" / "has-run"

    result = run_in_sandbox(
        tmp_path, ["/bin/touch", str(marker)], scratch_name="it", failing_calls=NO_LANDLOCK, required=levels.CONFINED
    )

    assert result.exit_code == 1
    assert result.report is None
    assert not marker.exists()
    (cause,) = result.stderr.splitlines()
    assert cause.startswith('tapestry-cause: the policy demands isolation "confined", this machine reaches')
    assert "use Linux 5.19" in cause
