"""Which system calls among a sandboxed program's own processes still work at each level of isolation.

Libraries name their threads and connect their workers through sockets. try_library_calls.py makes such calls as named
*checks*. The tests imitate hosts that offer less isolation by making one system call fail: without `mount` the sandbox
has no private file system, and without `unshare` it has no namespaces at all.
"""

import errno
import json
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarm.sandbox import levels, view
from tests.needs import NEEDS_USER_NAMESPACES
from tests.unit.sandbox.launch import PROGRAMS_FOLDER, SandboxResult, build_mount_wrapper, run_in_sandbox, skip_below

ALWAYS_WORKING = {"name this thread", "localhost"}
NEED_PRIVATE_NETWORK = {"tcp", "tcp6", "udp", "interfaces"}
NEED_PRIVATE_FILE_SYSTEM = {
    "name another thread",
    "name as a child",
    "abstract unix socket",
    "unix socket in the scratch folder",
    "unix socket in the temporary folder",
    "unix socket in /tmp",
}


@dataclass
class Checks:
    """The result of one run of try_library_calls.py."""

    sandbox: SandboxResult
    outcomes: dict[str, str]
    """Each check's name, with "done" or the name of its error."""

    @property
    def working(self) -> set[str]:
        return {name for name, outcome in self.outcomes.items() if outcome == "done"}


@pytest.fixture
def folder(short_folder: Path) -> Path:
    """A folder with an empty `data` folder in it, whose path is short enough for Unix sockets."""
    (short_folder / "data").mkdir()
    return short_folder


def run_checks(folder: Path, **options: object) -> Checks:
    """Run all checks in a sandbox, which `options` describe as for `run_in_sandbox`."""
    scratch = folder / "it" / "trainer"
    report_path = scratch / "report.json"
    command = [sys.executable, str(PROGRAMS_FOLDER / "try_library_calls.py"), str(scratch), str(report_path)]

    result = run_in_sandbox(folder, command, scratch_name="it", **options)
    assert result.stderr == ""
    assert result.exit_code == 0

    outcomes = json.loads(report_path.read_text())
    has_ipv6 = Path("/proc/net/if_inet6").exists()
    if not has_ipv6:
        outcomes["tcp6"] = outcomes["tcp"]
    return Checks(result, outcomes)


@pytest.mark.parametrize(
    "gpu_devices",
    [
        pytest.param({"nvidia0", "nvidia-uvm", "nvidiactl"}, id="NVIDIA"),
        pytest.param({"dri", "kfd"}, id="AMD"),
        pytest.param({"dxg"}, id="WSL2"),
        pytest.param({"host1x-fence", "nvgpu", "nvhost-ctrl", "nvmap"}, id="Jetson"),
    ],
)
def test_sandbox_shows_the_devices_of_a_gpu_but_no_disk_or_camera(tmp_path: Path, gpu_devices: set[str]) -> None:
    for name in gpu_devices | {"sda", "video0"}:
        (tmp_path / name).touch()

    visible_devices = view.devices(tmp_path)

    added_devices = {Path(path).name for path in visible_devices if path not in view.DEVICES}
    assert added_devices == gpu_devices


def test_system_calls_that_libraries_need_work_in_the_sandbox(folder: Path) -> None:
    checks = run_checks(folder)

    assert checks.working >= ALWAYS_WORKING
    skip_below(levels.NAMESPACES, checks.sandbox)
    assert checks.working == set(checks.outcomes), checks.outcomes


def test_same_calls_work_without_landlock(folder: Path) -> None:
    checks = run_checks(folder, failing_calls={"landlock_create_ruleset": errno.ENOSYS})

    skip_below(levels.NAMESPACES, checks.sandbox)
    assert checks.working == set(checks.outcomes), checks.outcomes


def test_only_network_sockets_work_without_a_private_file_system(folder: Path) -> None:
    checks = run_checks(folder, failing_calls={"mount": errno.EPERM})

    skip_below(levels.NETWORK_NAMESPACE, checks.sandbox)
    assert checks.working >= ALWAYS_WORKING | NEED_PRIVATE_NETWORK, checks.outcomes
    assert checks.working.isdisjoint(NEED_PRIVATE_FILE_SYSTEM), checks.outcomes


def test_no_socket_works_without_a_network_namespace(folder: Path) -> None:
    checks = run_checks(folder, failing_calls={"unshare": errno.EPERM})

    assert checks.sandbox.isolation in (levels.NONE, levels.FILTERED)
    assert checks.working.isdisjoint(NEED_PRIVATE_NETWORK | NEED_PRIVATE_FILE_SYSTEM), checks.outcomes


@pytest.mark.parametrize("failing_call", ["unshare", "mount"])
def test_gpu_driver_without_a_private_file_system_can_name_threads_but_not_connect(
    folder: Path, failing_call: str
) -> None:
    checks = run_checks(folder, failing_calls={failing_call: errno.EPERM}, has_driver=True)

    may_or_may_not_work = {"name as a child"}
    assert checks.working - may_or_may_not_work == ALWAYS_WORKING | {"name another thread"}, checks.outcomes


@NEEDS_USER_NAMESPACES
def test_nested_mount_in_the_data_folder_disables_unix_sockets(folder: Path) -> None:
    """No overlay can cover such a folder, and other programs may have sockets there."""
    mount_point = folder / "data" / "inner"
    mount_point.mkdir()

    checks = run_checks(folder, wrapper=build_mount_wrapper(mount_point))

    skip_below(levels.NAMESPACES, checks.sandbox)
    assert f"no overlay can be put over {folder / 'data'}" in checks.sandbox.detail
    assert checks.working >= NEED_PRIVATE_NETWORK | {"name another thread"}, checks.outcomes
    assert "abstract unix socket" not in checks.working, checks.outcomes
