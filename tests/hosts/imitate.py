"""Runs a command as an ordinary user on an imitated host. Everything happens in a mount namespace of this process.

    python -P imitate.py HOST FOLDER COMMAND...

The user can write FOLDER, and read this Python and this repository. /tmp and /dev are new, and /dev has the device
files of one GPU. `HOSTS` lists the restrictions that make up each host.
"""

import errno
import os
import signal
import stat
import sys
from collections.abc import Callable
from pathlib import Path

from swarm.platform.libc import LIBC, check_result, set_parent_death_signal
from swarm.sandbox import kernel, landlock, seccomp, view

USER = 64123
"""The user id that replaces root. Like many users of containers, it is not in /etc/passwd."""
_NEW_USER = 0x10000000
_NEW_MOUNTS = 0x00020000
_BIND_ALL = view._BIND | view._REC
_PRIVATE_ALL = view._PRIVATE | view._REC
_NVIDIA = ("nvidia0", "nvidiactl", "nvidia-uvm")


def refuse(error_code: int, *calls: str) -> Callable[[], None]:
    """Return a restriction under which these system calls fail with this error."""
    return lambda: seccomp.install(seccomp.refusing_filter(calls, error_code))


def imitate_apparmor() -> None:
    """Imitate Ubuntu, where `unshare` of a user namespace succeeds but gives no capability.

    Here the call succeeds without doing anything, so the kernel denies the next step, writing /proc/self/setgroups.
    """
    pretend_success = seccomp._return(seccomp._ERROR | 0)
    if_new_user = (seccomp._argument(0), seccomp._instruction(seccomp._ANY_BIT, _NEW_USER, 0, 1))
    unshare_rule = seccomp._for_call("unshare", *if_new_user, pretend_success)
    program = (*seccomp._check_table(), *unshare_rule, seccomp._return(seccomp._ALLOW))
    seccomp.install(b"".join(program))


def forbid_id_maps() -> None:
    """Imitate Ubuntu in another way: user namespaces are real, but no ids can be mapped because /proc is read-only."""
    writable = tuple(str(path) for path in Path("/").iterdir() if path.name != "proc")
    landlock.restrict_self(landlock.make_ruleset(landlock.AccessRules(run=("/",), write=writable)))


def mask_proc() -> None:
    """Imitate Kubernetes, which covers parts of /proc. The kernel then refuses to mount a new /proc."""
    view._mount("/dev/null", "/proc/keys", None, view._BIND)


def shrink_shared_memory() -> None:
    """Make /dev/shm too small for NCCL's buffers, as it is in many containers."""
    view._mount("tmpfs", "/dev/shm", "tmpfs", 0, "mode=1777,size=1m")


def prevent_overlay_on_data() -> None:
    """Imitate Linux before 5.11, where an ordinary user can mount no overlay, by a mount inside /tmp/data."""
    Path("/tmp/data/inner").mkdir(parents=True)
    view._mount("tmpfs", "/tmp/data/inner", "tmpfs", 0)


def imitate_wsl() -> None:
    """Imitate WSL2, which has one device for all GPUs, and mounts the driver's libraries from Windows below /usr."""
    for name in _NVIDIA:
        check_result(LIBC.umount2(f"/dev/{name}".encode(), 0), "umount2")
        Path("/dev", name).unlink()
    _device("/dev/dxg", "/dev/null")
    Path("/tmp/.layer/wsl").mkdir(parents=True)
    view._mount("overlay", "/usr/lib", "overlay", 0, "lowerdir=/tmp/.layer:/usr/lib")
    view._mount("tmpfs", "/usr/lib/wsl", "tmpfs", 0, "mode=0755")
    Path("/usr/lib/wsl/lib").mkdir()
    Path("/usr/lib/wsl/lib/libcuda.so.1").write_text("stand-in")


_imitate_docker = refuse(errno.EPERM, "unshare", "mount", "setns", "pivot_root")
HOSTS: dict[str, tuple[Callable[[], None], ...]] = {
    "plain": (),
    "ubuntu": (imitate_apparmor,),
    "unmapped": (forbid_id_maps,),
    "docker": (_imitate_docker,),
    "masked-proc": (mask_proc,),
    "old-kernel": (refuse(errno.ENOSYS, "mount_setattr", "landlock_create_ruleset"),),
    "small-shm": (shrink_shared_memory, _imitate_docker),
    "no-mounts": (refuse(errno.EPERM, "mount"),),
    "no-overlay": (prevent_overlay_on_data,),
    "wsl2": (imitate_wsl,),
    "no-seccomp": (_imitate_docker, refuse(errno.EPERM, "capset")),
}
"""The restrictions of each host, in the order in which they are applied."""


def _device(path: str, source: str) -> None:
    """Make the device file `source` appear at `path`."""
    Path(path).touch()
    view._mount(source, path, None, view._BIND)


def _make_devices() -> None:
    """Replace /dev by one that has the usual devices, a GPU's device files and shared memory."""
    descriptors = {path: os.open(path, os.O_PATH) for path in view.DEVICES}
    view._mount("tmpfs", "/dev", "tmpfs", 0, "mode=0755")
    for path, descriptor in descriptors.items():
        _device(path, f"/proc/self/fd/{descriptor}")
    for name in _NVIDIA:
        _device(f"/dev/{name}", "/dev/null")
    Path("/dev/shm").mkdir()
    view._mount("tmpfs", "/dev/shm", "tmpfs", 0, "mode=1777,size=2g")


def _make_reachable(folders: set[Path]) -> None:
    """Let any user reach these folders, and give the process an empty /tmp.

    A parent that others may not enter, such as /root, is covered with an empty folder, into which the wanted ones are
    then mounted again.
    """
    outermost = {folder for folder in folders if not folders & set(folder.parents)}
    descriptors = {folder: os.open(folder, os.O_PATH) for folder in outermost}
    view._mount("tmpfs", "/tmp", "tmpfs", 0, "mode=1777")
    for folder in descriptors:
        for parent in reversed(folder.parents):
            if parent.exists() and not parent.stat().st_mode & stat.S_IXOTH:
                view._mount("tmpfs", str(parent), "tmpfs", 0, "mode=0755")
    for folder, descriptor in descriptors.items():
        if not folder.exists():
            folder.mkdir(parents=True)
            view._mount(f"/proc/self/fd/{descriptor}", str(folder), None, _BIND_ALL)


def _enter_mount_namespace() -> None:
    """Enter a private mount namespace. An ordinary user needs a user namespace for that, and keeps its ids in it."""
    user = os.getuid()
    group = os.getgid()
    if user == 0:
        kernel.system_call("unshare", _NEW_MOUNTS)
    else:
        kernel.system_call("unshare", _NEW_MOUNTS | _NEW_USER)
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
    view._mount("none", "/", None, _PRIVATE_ALL)


def main() -> None:
    host = sys.argv[1]
    home = Path(sys.argv[2]).resolve()
    command = sys.argv[3:]
    is_root = os.getuid() == 0
    os.umask(0o022)

    _enter_mount_namespace()
    if is_root:
        for path in (home, *home.rglob("*")):
            os.lchown(path, USER, USER)
    repository = Path(__file__).parents[2]
    code_folders = {Path(path).absolute() for path in (sys.prefix, sys.base_prefix, repository)}
    code_folders |= {folder.resolve() for folder in code_folders}  # pyenv's folder may be a link
    _make_reachable({home, *code_folders})
    _make_devices()

    kernel.forbid_new_privileges()
    for restrict in HOSTS[host]:
        restrict()
    if is_root:
        os.setgroups([])
        os.setgid(USER)
        os.setuid(USER)
    set_parent_death_signal(signal.SIGKILL)  # changing the user id has reset this

    os.chdir(home)
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith(("XDG_", "HF_HOME", "TMPDIR"))
    }
    os.execve(command[0], command, inherited | {"HOME": str(home), "USER": "volunteer", "LOGNAME": "volunteer"})


if __name__ == "__main__":
    main()
