"""Which system calls among a sandboxed program's own processes still work at each level of isolation."""

import errno
import json
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarm.sandbox import levels, view
from tests.unit.sandbox.launch import HERE, start_one

BY_NETWORK = {"tcp", "tcp6", "udp", "interfaces"}
BY_FILES = {
    *("name another thread", "name as a child", "abstract unix socket", "unix socket in the scratch folder"),
    *("unix socket in the temporary folder", "unix socket in /tmp"),
}
ALWAYS = {"name this thread", "localhost"}


@pytest.fixture
def folder() -> Iterator[Path]:
    """A folder with a short path, since sockets in it need one."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        (Path(name) / "data").mkdir()
        yield Path(name)


def attempt(
    folder: Path, absent: dict[str, int] | None = None, within: tuple[str, ...] = (), **more: object
) -> tuple[dict[str, str], set[str], dict[str, str]]:
    """Run inside.py in the sandbox. Return the launcher's report, the names of the calls that worked, and all
    outcomes.
    """
    scratch = folder / "it" / "trainer"
    argv = [sys.executable, str(HERE / "inside.py"), str(scratch), str(scratch / "report.json")]
    reported, code, errors = start_one(folder, "it", argv, absent, within=within, **more)
    assert (code, errors) == (0, "")
    outcomes = json.loads((scratch / "report.json").read_text())
    if not Path("/proc/net/if_inet6").exists():
        outcomes["tcp6"] = outcomes["tcp"]  # this machine has no IPv6
    return reported, {what for what, result in outcomes.items() if result == "done"}, outcomes


@pytest.mark.parametrize(
    "names",
    [
        ("nvidia0", "nvidia-uvm", "nvidiactl"),
        ("dri", "kfd"),
        ("dxg",),
        ("host1x-fence", "nvgpu", "nvhost-ctrl", "nvmap"),
    ],
    ids=["NVIDIA", "AMD", "WSL2", "Jetson"],
)
def test_the_devices_of_an_accelerator_are_shown(tmp_path: Path, names: tuple[str, ...]) -> None:
    for name in (*names, "sda", "video0"):
        (tmp_path / name).touch()
    shown = {Path(path).name for path in view.devices(tmp_path) if path not in view.DEVICES}
    assert shown == set(names)


def test_system_calls_that_libraries_need_work_in_the_sandbox(folder: Path) -> None:
    reported, done, outcomes = attempt(folder)
    if levels.is_enough(reported["isolation"], levels.NAMESPACES):
        assert done == set(outcomes), outcomes
    else:
        assert done >= ALWAYS


def test_same_calls_work_without_landlock(folder: Path) -> None:
    reported, done, outcomes = attempt(folder, {"landlock_create_ruleset": errno.ENOSYS})
    assert reported["isolation"] != levels.NAMESPACES or done == set(outcomes), outcomes


def test_only_network_sockets_work_without_a_private_file_system(folder: Path) -> None:
    reported, done, outcomes = attempt(folder, {"mount": errno.EPERM})
    if reported["isolation"] == levels.NETWORK_NAMESPACE:
        assert done >= ALWAYS | BY_NETWORK, outcomes
        assert not done & BY_FILES, outcomes


def test_no_socket_works_without_a_network_namespace(folder: Path) -> None:
    reported, done, outcomes = attempt(folder, {"unshare": errno.EPERM})
    assert reported["isolation"] in (levels.NONE, levels.FILTERED)
    assert not done & (BY_NETWORK | BY_FILES), outcomes


@pytest.mark.parametrize("refused", ["unshare", "mount"])
def test_gpu_driver_without_a_private_file_system_can_name_threads_but_not_connect(folder: Path, refused: str) -> None:
    _, done, outcomes = attempt(folder, {refused: errno.EPERM}, has_driver=True)
    assert done - {"name as a child"} == ALWAYS | {"name another thread"}, outcomes


@pytest.mark.skipif(shutil.which("unshare") is None, reason="mounts something in a namespace of its own")
def test_nested_mount_in_the_data_folder_disables_unix_sockets(folder: Path) -> None:
    """No overlay can cover such a folder, and other programs may have sockets there."""
    inner = folder / "data" / "inner"
    inner.mkdir()
    mount = f'mount -t tmpfs none {inner} && exec "$@"'
    reported, done, outcomes = attempt(
        folder, within=("unshare", "--map-root-user", "--mount", "sh", "-c", mount, "sh")
    )
    if levels.is_enough(reported["isolation"], levels.NAMESPACES):
        assert f"no overlay can be put over {folder / 'data'}" in reported["detail"]
        assert done >= BY_NETWORK | {"name another thread"}, outcomes
        assert "abstract unix socket" not in done, outcomes
