"""Runs a command as an ordinary user on an imitated host. Everything happens in a mount namespace of this process.

    python -P imitate.py HOST FOLDER COMMAND...

The user can write FOLDER, and read this Python and this repository. /tmp and /dev are new; /dev has one GPU's files.
"""

import errno
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from swarm.sandbox import kernel, landlock, seccomp, view

USER = 64123
"""Replaces root. Like many users of containers, it is not in /etc/passwd."""
_NEW_USER = 0x10000000
_NEW_MOUNTS = 0x00020000
_BIND_ALL = view._BIND | view._REC
_PRIVATE_ALL = view._PRIVATE | view._REC
_NVIDIA = ("nvidia0", "nvidiactl", "nvidia-uvm")


def refuse(code: int, *calls: str) -> Callable[[], None]:
    return lambda: seccomp.install(seccomp.refusing_filter(calls, code))


def apparmor() -> None:
    """Ubuntu: `unshare` succeeds and gives no capability, so the kernel denies writing /proc/self/setgroups."""
    succeed = seccomp._return(seccomp._ERROR | 0)
    new_user = (seccomp._argument(0), seccomp._instruction(seccomp._ANY_BIT, _NEW_USER, 0, 1), succeed)
    steps = (*seccomp._check_table(), *seccomp._for_call("unshare", *new_user), seccomp._return(seccomp._ALLOW))
    seccomp.install(b"".join(steps))


def unmapped() -> None:
    """Ubuntu once more, with a real user namespace in which no ids can be mapped. Landlock denies all of /proc."""
    others = tuple(str(path) for path in Path("/").iterdir() if path.name != "proc")
    landlock.restrict_self(landlock.make_ruleset(landlock.AccessRules(run=("/",), write=others)))


def mask_proc() -> None:
    """Kubernetes: the kernel mounts no new /proc while a part of the old one is covered."""
    view._mount("/dev/null", "/proc/keys", None, view._BIND)


def shrink_shared_memory() -> None:
    view._mount("tmpfs", "/dev/shm", "tmpfs", 0, "mode=1777,size=1m")


def mount_in_data() -> None:
    """No overlay can cover /tmp/data then, as none covers any folder for an ordinary user before Linux 5.11."""
    Path("/tmp/data/inner").mkdir(parents=True)
    view._mount("tmpfs", "/tmp/data/inner", "tmpfs", 0)


def wsl() -> None:
    """One device for all GPUs. Its libraries are mounted from Windows below /usr."""
    for name in _NVIDIA:
        kernel.check_result(kernel.LIBC.umount2(f"/dev/{name}".encode(), 0), "umount2")
        Path("/dev", name).unlink()
    _device("/dev/dxg", "/dev/null")
    Path("/tmp/.layer/wsl").mkdir(parents=True)
    view._mount("overlay", "/usr/lib", "overlay", 0, "lowerdir=/tmp/.layer:/usr/lib")
    view._mount("tmpfs", "/usr/lib/wsl", "tmpfs", 0, "mode=0755")
    Path("/usr/lib/wsl/lib").mkdir()
    Path("/usr/lib/wsl/lib/libcuda.so.1").write_text("stand-in")


_docker = refuse(errno.EPERM, "unshare", "mount", "setns", "pivot_root")
HOSTS: dict[str, tuple[Callable[[], None], ...]] = {
    "plain": (),
    "ubuntu": (apparmor,),
    "unmapped": (unmapped,),
    "docker": (_docker,),
    "masked-proc": (mask_proc,),
    "old-kernel": (refuse(errno.ENOSYS, "mount_setattr", "landlock_create_ruleset"),),
    "small-shm": (shrink_shared_memory, _docker),
    "no-mounts": (refuse(errno.EPERM, "mount"),),
    "no-overlay": (mount_in_data,),
    "wsl2": (wsl,),
    "no-seccomp": (_docker, refuse(errno.EPERM, "capset")),
}


def _device(path: str, source: str) -> None:
    Path(path).touch()
    view._mount(source, path, None, view._BIND)


def _make_devices() -> None:
    kept = {path: os.open(path, os.O_PATH) for path in view.DEVICES}
    view._mount("tmpfs", "/dev", "tmpfs", 0, "mode=0755")
    for path, descriptor in kept.items():
        _device(path, f"/proc/self/fd/{descriptor}")
    for name in _NVIDIA:
        _device(f"/dev/{name}", "/dev/null")
    Path("/dev/shm").mkdir()
    view._mount("tmpfs", "/dev/shm", "tmpfs", 0, "mode=1777,size=2g")


def _open_ways(folders: set[Path]) -> None:
    """Covers /tmp, and each closed folder above one of `folders` such as /root, with an empty one that leads there."""
    outermost = {folder for folder in folders if not folders & set(folder.parents)}
    kept = {folder: os.open(folder, os.O_PATH) for folder in outermost}
    view._mount("tmpfs", "/tmp", "tmpfs", 0, "mode=1777")
    for folder in kept:
        for parent in reversed(folder.parents):
            if parent.exists() and not parent.stat().st_mode & 0o001:
                view._mount("tmpfs", str(parent), "tmpfs", 0, "mode=0755")
    for folder, descriptor in kept.items():
        if not folder.exists():
            folder.mkdir(parents=True)
            view._mount(f"/proc/self/fd/{descriptor}", str(folder), None, _BIND_ALL)


def main() -> None:
    host = sys.argv[1]
    folder = Path(sys.argv[2]).resolve()
    command = sys.argv[3:]
    user = os.getuid()
    group = os.getgid()
    os.umask(0o022)
    kernel.system_call("unshare", _NEW_MOUNTS | (_NEW_USER if user else 0))
    if user:
        for name, text in (("setgroups", "deny"), ("uid_map", f"{user} {user} 1"), ("gid_map", f"{group} {group} 1")):
            Path("/proc/self", name).write_text(text)
    else:
        for path in (folder, *folder.rglob("*")):
            os.lchown(path, USER, USER)
    view._mount("none", "/", None, _PRIVATE_ALL)
    _open_ways({folder, *(Path(path).resolve() for path in (sys.prefix, sys.base_prefix, Path(__file__).parents[2]))})
    _make_devices()
    kernel.forbid_new_privileges()
    for step in HOSTS[host]:
        step()
    if not user:
        os.setgroups([])
        os.setgid(USER)
        os.setuid(USER)
    kernel.die_with_parent(signal.SIGKILL)  # a new user id has undone it
    os.chdir(folder)
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("XDG_", "HF_HOME", "TMPDIR"))}
    os.execve(command[0], command, kept | {"HOME": str(folder), "USER": "volunteer", "LOGNAME": "volunteer"})


if __name__ == "__main__":
    main()
