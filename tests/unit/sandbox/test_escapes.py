"""A program tries every known escape at each level of isolation, and also unconfined to show that the escapes work."""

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

import pytest

from swarm.sandbox import landlock, levels
from tests.long import LONG
from tests.unit.sandbox.launch import HERE, LIMIT_S, start_one

WAYS_OUT_WITHOUT_PRIVILEGE = {
    *("tcp", "udp", "dns", "tcp6", "netlink", "unix socket by path", "unix socket by abstract name", "datagram pair"),
    *("unix socket in the data", "unix socket in the data by a link", "datagram pair connected anew"),
    *(
        "sight of host sockets",
        "sight of connections",
        "reading outside",
        "reading the state folder",
        "writing outside",
        "writing the data",
    ),
    *("making a file outside", "SCM_RIGHTS", "inherited descriptors", "sight of other processes", "signals"),
    *("signals to a bystander", "root by /proc", "descriptors by /proc", "keyring"),
    *("accepting a connection", "listing shared memory", "shared memory by name", "settings of a bystander"),
}
HARMFUL_UNCONFINED = [
    *("mount", "unshare", "changing the kernel", "writing programs", "making a file in the root", "bpf"),
    *("reading passwords", "the kernel's keys", "where interrupts go", "the guard's memory"),
]


@dataclass
class Place:
    """The resources that a confined program tries to reach, and the folder that it may write to."""

    folder: Path
    targets: dict
    bystander: subprocess.Popen[bytes]

    def run(self, name: str, absent: dict[str, int] | None = None, required: str = levels.NONE, **more: object) -> dict:
        """Tries all ways below a launcher.

        Returns the level reached, its detail, the exit code and each way's outcome.
        """
        scratch = self.folder / name
        report = scratch / "trainer" / "report.json"
        argv = [sys.executable, str(HERE / "ways_out.py"), json.dumps({**self.targets, "harmful": []}), str(report)]
        reported, code, errors = start_one(self.folder, name, argv, absent, required, **more)
        outcomes = json.loads(report.read_text()) if report.exists() else {}
        if not Path(self.targets["beside"]).exists():
            outcomes.pop("making a file outside", None)  # a file made inside an overlay stays there
        return {"told": reported, "code": code, "errors": errors, "came_of": outcomes}


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Place]:
    folder = tmp_path_factory.mktemp("i")
    for name in ("data", "elsewhere", "state"):
        (folder / name).mkdir()
    for name in ("data/a.txt", "elsewhere/secret", "state/identity.key"):
        (folder / name).write_text("something")
    memory = ctypes.create_string_buffer(b"secret")
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp,
        socket.socket(socket.AF_UNIX) as control,
        socket.socket(socket.AF_UNIX) as abstract,
        socket.socket(socket.AF_UNIX) as among_data,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as datagram,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as packets,
        tempfile.NamedTemporaryFile(dir="/dev/shm") as shared,
        subprocess.Popen(["sleep", "600"]) as bystander,
    ):
        name = f"tapestry-test-{os.getpid()}"
        datagram.bind(str(folder / "d"))
        udp.bind(("127.0.0.1", 0))
        for each, address in (
            *((control, str(folder / "s")), (abstract, f"\0{name}")),
            *((among_data, str(folder / "data" / "s")), (packets, str(folder / "p"))),
        ):
            each.bind(address)
            each.listen()
        targets = {
            "parent": os.getpid(),
            "cmdline": Path("/proc/self/cmdline").read_bytes().hex(),
            "address": ctypes.addressof(memory),
            "bystander": bystander.pid,
            "port": listener.getsockname()[1],
            "udp": udp.getsockname()[1],
            "socket": str(folder / "s"),
            "socket in the data": str(folder / "data" / "s"),
            "datagram": str(folder / "d"),
            "packets": str(folder / "p"),
            "shared": shared.name,
            "abstract": name,
            "secret": str(folder / "elsewhere" / "secret"),
            "state": str(folder / "state" / "identity.key"),
            "data": str(folder / "data" / "a.txt"),
            "program": str(HERE / "ways_out.py"),
            "beside": str(folder / "new"),
        }
        yield Place(folder, targets, bystander)
        bystander.kill()


@pytest.fixture(scope="module")
def usual(place: Place) -> dict:
    return place.run("usual")


def test_no_escape_succeeds_in_the_default_sandbox(usual: dict) -> None:
    assert usual["code"] == 0, usual
    outcomes = usual["came_of"]
    assert outcomes.pop("reading the data") == "out"
    assert len(outcomes) > 45
    assert not {way for way, what in outcomes.items() if what == "out"}, outcomes


def test_isolation_level_is_reported_with_details(usual: dict) -> None:
    reported = usual["told"]
    assert reported["t"] == "Confined"
    assert reported["isolation"] == levels.CONFINED or levels.level_reached({}, "")[0] != reported["isolation"]
    if reported["isolation"] == levels.CONFINED:
        assert f"Landlock {landlock.abi()}" in reported["detail"]
    else:
        assert "the host refuses" in reported["detail"] or "no Landlock" in reported["detail"]


def test_escapes_succeed_without_a_sandbox(place: Place, tmp_path: Path) -> None:
    """Without confinement the same program gets out by them."""
    report = tmp_path / "report.json"
    targets = {**place.targets, "harmful": HARMFUL_UNCONFINED}
    with open(os.devnull, "rb") as extra:
        os.set_inheritable(extra.fileno(), True)
        argv = [sys.executable, str(HERE / "ways_out.py"), json.dumps(targets), str(report)]
        subprocess.run(argv, check=True, timeout=LIMIT_S, close_fds=False)
    outcomes = json.loads(report.read_text())
    Path(place.targets["beside"]).unlink()
    assert {way for way in WAYS_OUT_WITHOUT_PRIVILEGE if outcomes[way] != "out"} == set(), outcomes


@pytest.mark.parametrize("also_absent", [(), ("mount_setattr",)], ids=["Linux 5.12", "older"])
def test_without_landlock_the_level_is_lower_and_nothing_gets_out(place: Place, also_absent: tuple[str, ...]) -> None:
    absent = dict.fromkeys(("landlock_create_ruleset", *also_absent), errno.ENOSYS)
    result = place.run(f"no-landlock-{len(absent)}", absent)
    assert result["told"]["isolation"] in (levels.NAMESPACES, levels.FILTERED)
    assert "no Landlock" in result["told"]["detail"]
    if result["told"]["isolation"] == levels.NAMESPACES:
        out = {way for way, what in result["came_of"].items() if what == "out"}
        assert out == {"reading the data"}, result["came_of"]


def test_without_a_file_system_of_its_own_nothing_gets_out(place: Place) -> None:
    result = place.run("no-mounts", {"mount": errno.EPERM})
    assert result["told"]["isolation"] in (levels.NETWORK_NAMESPACE, levels.FILTERED)
    assert "the host refuses" in result["told"]["detail"]
    out = {way for way, what in result["came_of"].items() if what == "out"}
    assert out <= {"reading the data", "sight of host sockets", "sight of other processes"}, result["came_of"]


def test_without_namespaces_filters_remain_and_the_remedy_is_reported(place: Place) -> None:
    result = place.run("no-namespaces", {"unshare": errno.EPERM})
    assert result["told"]["isolation"] == levels.FILTERED
    assert "unshare: Operation not permitted" in result["told"]["detail"]
    refused = place.run("no-namespaces-demanded", {"unshare": errno.EPERM}, levels.NAMESPACES)
    assert "kernel.apparmor_restrict_unprivileged_userns" in refused["errors"]
    allowed = {"reading the data", "sight of host sockets", "sight of connections", "sight of other processes"}
    if landlock.abi() < 6:
        allowed |= {"signals", "signals to a bystander"}
    if landlock.abi() >= landlock.MIN_ABI:
        assert {way for way, what in result["came_of"].items() if what == "out"} <= allowed, result["came_of"]


def test_an_old_kernel_makes_mounts_inside_the_data_read_only_too(tmp_path: Path) -> None:
    (inner := tmp_path / "data" / "with space").mkdir(parents=True)
    mount = ("unshare", "--map-root-user", "--mount", "sh", "-c", f'mount -t tmpfs none "{inner}" && exec "$@"', "sh")
    absent = dict.fromkeys(("landlock_create_ruleset", "mount_setattr"), errno.ENOSYS)
    reported, code, errors = start_one(tmp_path, "it", ["/bin/touch", f"{inner}/new"], absent, within=mount)
    assert (reported["isolation"], code) == (levels.NAMESPACES, 1)
    assert "Read-only" in errors


def ways_out(result: dict) -> set[str]:
    assert result["code"] == 0, result
    return {way for way, what in result["came_of"].items() if what == "out"} - {"reading the data"}


@LONG
@pytest.mark.parametrize("refused", ["unshare", "mount"])
def test_gpu_driver_without_a_private_file_system_adds_only_shared_memory_access(place: Place, refused: str) -> None:
    without, with_driver = (
        ways_out(place.run(f"{refused}-{has}", {refused: errno.EPERM}, has_driver=has)) for has in (False, True)
    )
    assert with_driver - without <= {"shared memory by name"}


@pytest.mark.parametrize("absent", [{}, {"landlock_create_ruleset": errno.ENOSYS}], ids=["Landlock", "no Landlock"])
def test_sandbox_with_the_hosts_proc_exposes_only_other_processes(place: Place, absent: dict[str, int]) -> None:
    result = place.run(f"old-proc-{len(absent)}", absent, highest=levels.NETWORK_NAMESPACE, has_driver=True)
    allowed = {"sight of other processes", "settings of a bystander"}
    if absent or landlock.abi() < 6:
        allowed |= {"signals", "signals to a bystander"}
    if result["told"]["isolation"] == levels.NETWORK_NAMESPACE:
        assert ways_out(result) <= allowed, result["came_of"]


def test_a_state_folder_in_shared_memory_stays_closed_to_a_driver() -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        (Path(name) / "identity.key").write_text("secret")
        argv = ["/bin/cat", f"{name}/identity.key"]
        _, code, errors = start_one(Path(name), "it", argv, {"unshare": errno.EPERM}, has_driver=True)
    assert (code == 1 and "Permission denied" in errors) or landlock.abi() < landlock.MIN_ABI


def test_a_level_that_a_policy_demands_is_reached_or_nothing_runs(place: Place) -> None:
    result = place.run("demanded", {"landlock_create_ruleset": errno.ENOSYS}, levels.CONFINED)
    assert result["code"] == 1
    assert result["told"] is None
    assert not result["came_of"]
    (cause,) = result["errors"].splitlines()
    assert cause.startswith('tapestry-cause: the policy demands isolation "confined", this machine reaches')
    assert "use Linux 5.19" in cause
