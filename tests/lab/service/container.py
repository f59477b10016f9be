"""A minimal Debian with one ordinary user and no compiler, which systemd-nspawn boots in namespaces of its own."""

import os
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import psutil

from tests.processes.commands import wait_for

USER = "volunteer"
UID = 47_113
_PACKAGES = "systemd,dbus,libpam-systemd,polkitd,python3,git,ca-certificates"
_CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"
_DISK_BYTES = 6 * 10**9
CommandResult = subprocess.CompletedProcess[str]


def call(*argv: object, check: bool = True) -> CommandResult:
    """Run a command to its end. Unless `check` is false, it must succeed."""
    line = list(map(str, argv))
    done = subprocess.run(line, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=1800, check=False)
    assert not (check and done.returncode), (line, done.stdout, done.stderr)
    return done


class Container:
    """A booted Debian whose network has only loopback.

    `stack` removes all that it has made, except the pristine system in the folder `debian`.
    """

    def __init__(self, debian: Path, folder: Path, stack: ExitStack) -> None:
        if not (debian / "usr/bin/git").exists():
            call("debootstrap", "--variant=minbase", f"--include={_PACKAGES}", "bookworm", debian)
        self.root = folder / "root"
        self.name = f"tapestry-service-{os.getpid()}"
        self.home = self.root / "home" / USER
        call("cp", "-a", debian, self.root)
        call("mount", "-t", "tmpfs", "-o", f"size={_DISK_BYTES},mode=755", "home", self.home.parent)
        stack.callback(call, "umount", self.home.parent)
        call("chroot", self.root, "useradd", "--create-home", "--shell=/bin/bash", f"--uid={UID}", USER)
        for path in (_CERTIFICATES, "/etc/hosts", "/etc/resolv.conf"):  # uv reaches packages as this machine does
            shutil.copy(path, self.root / path[1:])
        call("ip", "netns", "add", self.name)
        stack.callback(call, "ip", "netns", "delete", self.name)
        call("ip", "-n", self.name, "link", "set", "lo", "up")
        trees = (Path("/sys/fs/cgroup", name) for name in ("", "systemd", "unified"))
        self._groups = [tree / self.name for tree in trees if (tree / "cgroup.procs").exists()]
        for group in self._groups:
            group.mkdir()
            stack.callback(call, "find", group, "-type", "d", "-delete")
        self._console = stack.enter_context((folder / "console").open("w"))
        self._nspawn: subprocess.Popen[bytes] | None = None
        stack.callback(self.power_off)

    def boot(self) -> None:
        enter = "".join(f"echo $$ > {group}/cgroup.procs; " for group in self._groups)
        line = ["systemd-nspawn", "--boot", "-D", str(self.root), "-M", self.name, "--register=no", "--keep-unit"]
        line += ["--link-journal=no", "--resolv-conf=off", f"--network-namespace-path=/run/netns/{self.name}"]
        line += ["--system-call-filter=seccomp landlock_create_ruleset landlock_add_rule landlock_restrict_self"]
        # nspawn covers parts of /proc. As on a PC, a whole one must exist before a sandbox may mount its own.
        (self.root / "etc/fstab").write_text("proc /mnt proc defaults 0 0\n")
        streams = {"stdin": subprocess.DEVNULL, "stdout": self._console, "stderr": self._console}
        self._nspawn = subprocess.Popen(["sh", "-c", enter + 'exec "$@"', "sh", *line], **streams)

        def is_up() -> bool:
            assert self._nspawn.poll() is None, Path(self._console.name).read_text()
            return bool(self._init()) and not self.as_root("systemctl", "is-active", "multi-user.target").returncode

        wait_for("the boot", is_up)

    def power_off(self) -> None:
        if self._nspawn is not None:
            self._nspawn.terminate()  # an orderly shutdown
            self._nspawn.wait()

    def _init(self) -> int:
        children = call("ps", "-o", "pid=,comm=", "--ppid", self._nspawn.pid, check=False).stdout.splitlines()
        return next((int(line.split()[0]) for line in children if line.endswith(" systemd")), 0)

    def as_root(self, *argv: object) -> CommandResult:
        return call("nsenter", "--all", "-t", self._init(), *argv, check=False)

    def run_as_user(self, line: str) -> CommandResult:
        """The user logs in, types a line, and logs out."""
        session = ("systemd-run", "--quiet", "--pipe", "--wait", f"--uid={USER}", "--property=PAMName=login")
        return self.as_root(*session, "bash", "-lc", f"cd; {line}")

    def run_as_user_online(self, line: str) -> CommandResult:
        """The same with this machine's network, and without a session of systemd."""
        user = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "--reset-env")
        shell = ("env", f"SSL_CERT_FILE={_CERTIFICATES}", "bash", "-lc", f"cd; {line}")
        return call("nsenter", "--mount", "--pid", "-t", self._init(), *user, *shell, check=False)

    def service_processes(self) -> list[psutil.Process]:
        lists = self._groups[0].rglob("tapestry.service/cgroup.procs")
        return [psutil.Process(int(pid)) for path in lists for pid in path.read_text().split()]

    def fill_disk(self) -> Path:
        """Fill the disk of the home folders, and return the file that fills it."""
        filler = self.home.parent / "filler"
        call("fallocate", "-l", shutil.disk_usage(self.home).free - 10**7, filler)
        call("dd", "if=/dev/zero", f"of={filler}", "bs=4k", "oflag=append", "conv=notrunc", check=False)
        return filler
