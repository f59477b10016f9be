"""Builds a sandbox and starts a program inside it. This module runs in a small process of its own (`start.py`).

The sandbox is built in three nested processes:

    launcher      enters new namespaces, then waits, and exits as the program did
      guard       is process 1 of the PID namespace; switches to the new root, drops all capabilities, installs the
                  system call filter, and waits for the program
        program   applies Landlock as well, and only then executes the command

The new root, called the *view*, contains only the files that the program needs (`view.py`). Landlock is the Linux
feature with which a process gives up access to files.

Each layer raises the *level* of isolation (`levels.py`), from `NONE` through `FILTERED` (system calls),
`NETWORK_NAMESPACE` and `NAMESPACES` to `CONFINED` (Landlock too). Layers that the host refuses are left out, as are
those above the level `spec.highest`. Each step notes its failure in `missing`, which maps a level to the reason why it
was not reached, and the final level is derived from that.

All three processes exist at every level, so that nothing outlives the launcher. For a quick start, this module imports
only what loads in milliseconds.
"""

import os
import resource
import select
import signal
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from swarm.platform.libc import set_parent_death_signal
from swarm.sandbox import file_rules, kernel, landlock, levels, namespaces, seccomp, view
from swarm.sandbox.namespaces import Namespaces
from swarm.sandbox.spec import CAUSE, FAILED, Spec, encode_report

_MAX_SPEC_BYTES = 1 << 24
_MAX_STATUS_BYTES = 16
_MAX_TMPDIR_BYTES = 60
"""The kernel allows 107 bytes for a socket's path, and `multiprocessing` adds up to 40 to the temporary folder's."""


def main() -> NoReturn:
    """Read the `Spec` from standard input, run its program in a sandbox, and exit with the program's status."""
    with open(0, "rb", closefd=False) as file:
        spec = Spec.decode(file.read(_MAX_SPEC_BYTES))
    set_parent_death_signal()
    if os.getppid() != spec.parent_pid:  # The parent died before the line above took effect.
        os._exit(FAILED)

    # These signals reach every process of a terminal or service, but it is up to our parent to end us.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    _close_other_descriptors(spec)
    # A core dump would contain the data, and the system may store it outside the sandbox.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

    missing: dict[str, str] = {}
    entered = _enter_namespaces(spec, missing)
    set_parent_death_signal()  # A change of credentials can reset this.

    # Nothing is ever written to the lifeline pipe. The guard reads end-of-file from it when the launcher dies.
    lifeline_read, lifeline_write = os.pipe()
    status_read, status_write = os.pipe()
    guard_pid = os.fork()
    if guard_pid == 0:
        os.close(lifeline_write)
        os.close(status_read)
        _run_guard(spec, entered, missing, lifeline_read, status_write)

    for descriptor in (lifeline_read, status_write, *spec.descriptors):
        os.close(descriptor)
    if entered.flags:
        kernel.drop_capabilities()  # New namespaces came with capabilities, which the launcher no longer needs.
    _forward_suspend(guard_pid)

    program_status = os.read(status_read, _MAX_STATUS_BYTES)  # This is empty if the guard died first.
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(guard_pid, signal.SIGKILL)  # End any processes that the program left behind.
    _, guard_status = os.waitpid(guard_pid, 0)
    _exit_like(int(program_status) if program_status else guard_status)


def _forward_suspend(guard_pid: int) -> None:
    """Pass Ctrl+Z on to the guard and the program, which are no longer attached to the terminal."""

    def suspend(number: int, frame: object) -> None:
        with suppress(ProcessLookupError):
            os.killpg(guard_pid, signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)  # This returns when the shell resumes the job.
        with suppress(ProcessLookupError):
            os.killpg(guard_pid, signal.SIGCONT)

    signal.signal(signal.SIGTSTP, suspend)


def _close_other_descriptors(spec: Spec) -> None:
    """Close all descriptors except the standard streams and those in `spec`, and make standard input empty.

    No layer of the sandbox restricts a descriptor that is already open, so an inherited socket would be a way out.
    """
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, 0)
    kept = {0, 1, 2, *spec.descriptors}
    # List the open ones rather than trying every number, because the limit may be a billion.
    for descriptor in _open_descriptors() - kept:
        with suppress(OSError):  # The descriptor that the listing itself used is closed already.
            os.close(descriptor)
    for descriptor in spec.descriptors:
        os.set_inheritable(descriptor, True)


def _open_descriptors() -> set[int]:
    folder = Path("/proc/self/fd")
    if not folder.is_dir():
        folder = Path("/dev/fd")
    return {int(path.name) for path in folder.iterdir()}


def _enter_namespaces(spec: Spec, missing: dict[str, str]) -> Namespaces:
    """Enter the best namespaces that the host allows, and return them."""
    if not kernel.is_supported():
        missing[levels.FILTERED] = f"no sandbox is built for {sys.platform} on {kernel.MACHINE}"
        return Namespaces()
    if spec.highest != levels.CONFINED:
        missing[levels.next_level(spec.highest)] = "no higher level was asked for"

    best = namespaces.find(spec.highest, _view(spec), missing)
    try:
        best.enter()
    except OSError as error:
        _fail(f"the host refuses namespaces that it gave a moment ago ({error}): try again")
    if spec.highest != levels.NONE:
        # The launcher and the guard run without Landlock, so the program must not take control of them through /proc.
        kernel.hide_memory()
    return best


def _view(spec: Spec) -> view.View:
    return view.View(spec.root, (*spec.run, *spec.read, *spec.files), spec.write)


def _run_guard(spec: Spec, entered: Namespaces, missing: dict[str, str], lifeline: int, status_pipe: int) -> NoReturn:
    """Build the sandbox, start the program inside it, and report the program's exit status to the launcher."""
    # When the first process of a PID namespace dies, the kernel kills all others. Without such a namespace, the guard
    # must instead survive the launcher and kill them itself, so it only asks to be woken in case it is suspended.
    set_parent_death_signal(signal.SIGKILL if entered.has_processes else signal.SIGCONT)
    is_launcher_dead, _, _ = select.select([lifeline], [], [], 0)  # It may have died before the line above.
    if is_launcher_dead:
        os._exit(FAILED)

    # In the terminal's session, the program could slow down everything else there through /proc/self/autogroup.
    os.setsid()
    autogroup_fd = _open_autogroup() if spec.nice else None
    if spec.nice and not spec.nice_after_s:
        _lower_priority(spec.nice, autogroup_fd)

    # The folders of the view in which other programs' unix sockets can still be reached.
    uncovered = _enter_view(spec, entered) if entered.has_view else ()
    if kernel.is_supported() and spec.highest != levels.NONE:
        _filter_calls(_choose_sockets(spec, entered, uncovered), missing)

    program_pid = os.fork()
    if program_pid == 0:
        os.close(lifeline)
        os.close(status_pipe)
        _become_program(spec, entered, missing, uncovered)

    for descriptor in (0, 1, 2, *spec.descriptors):
        os.close(descriptor)
    threading.Thread(target=_end_with_launcher, args=(lifeline,), daemon=True).start()
    if spec.nice and spec.nice_after_s:
        threading.Timer(spec.nice_after_s, _lower_priority, args=(spec.nice, autogroup_fd)).start()
    while True:
        pid, status = os.wait()  # As process 1, the guard also inherits and reaps the program's orphans.
        if pid == program_pid:
            os.write(status_pipe, str(status).encode())
            os._exit(0)


def _open_autogroup() -> int | None:
    """Open the file with this session's priority, if the host has one. Inside the sandbox, it may be out of reach."""
    with suppress(OSError):
        if kernel.is_supported():
            return kernel.open_autogroup()
    return None


def _lower_priority(nice: int, autogroup_fd: int | None) -> None:
    """Lower the priority of all threads in the guard's process group and of its session, as far as the host allows."""
    with suppress(OSError):
        os.setpriority(os.PRIO_PGRP, 0, os.nice(0) + nice)
    if autogroup_fd is not None:
        with suppress(OSError):
            kernel.nice_session(autogroup_fd, nice)


def _end_with_launcher(lifeline: int) -> None:
    """Wait until the launcher dies, and then kill the guard's process group, including the program."""
    os.read(lifeline, 1)
    os.killpg(0, signal.SIGKILL)


def _enter_view(spec: Spec, entered: Namespaces) -> tuple[str, ...]:
    """Switch to the program's own file system, and return the folders in which other programs' sockets still work."""
    try:
        uncovered = view.enter(_view(spec), has_processes=entered.has_processes)
    except OSError as error:
        _fail(f"the host refuses a file system that it gave a moment ago ({error}): try again")
    if len(os.environ.get("TMPDIR", "")) > _MAX_TMPDIR_BYTES:
        os.environ["TMPDIR"] = view.SHORT_TMPDIR
    return uncovered


def _choose_sockets(spec: Spec, entered: Namespaces, uncovered: tuple[str, ...]) -> seccomp.Sockets:
    """Return the sockets that the program may use without being able to reach anything outside the sandbox.

    `uncovered` lists the folders of the view in which other programs' unix sockets can still be reached.
    """
    if entered.has_view and not uncovered:
        return seccomp.Sockets.ALL_OWN
    # Other programs' unix sockets may be reachable. The filter cannot tell families apart in `connect`, so the program
    # gets either unix sockets without connections, or connections without unix sockets.
    if spec.has_driver:
        return seccomp.Sockets.UNCONNECTED
    return seccomp.Sockets.LOOPBACK if entered.has_network else seccomp.Sockets.PAIRS


def _filter_calls(sockets: seccomp.Sockets, missing: dict[str, str]) -> None:
    """Give up the capabilities that built the sandbox and could undo it, and install the system call filter."""
    try:
        kernel.drop_capabilities()
        kernel.forbid_new_privileges()
        seccomp.install(seccomp.trainer_filter(sockets))
    except OSError as error:
        missing[levels.FILTERED] = f"the kernel has no system call filters ({error.strerror})"


def _become_program(spec: Spec, entered: Namespaces, missing: dict[str, str], uncovered: tuple[str, ...]) -> NoReturn:
    """Complete the sandbox, report its level to the node, and execute the command."""
    applied = "namespaces for users, network, mounts, processes and IPC, system calls filtered"
    if kernel.is_supported() and _wants_landlock(spec, entered):
        try:
            _restrict_files(spec, entered, missing)
            applied += f", Landlock {landlock.abi()}"
        except OSError as error:
            missing[levels.CONFINED] = f"the host refuses Landlock ({error.filename}: {error.strerror})"

    level, detail = levels.level_reached(missing, applied)
    if uncovered:
        unavailable = "connections" if spec.has_driver else "unix sockets"  # as `_choose_sockets` has decided
        detail += f"; no {unavailable}, because no overlay can be put over {uncovered[0]}"
    if not levels.is_enough(level, spec.required):
        _fail(levels.refusal(level, levels.with_remedy(level, detail), spec.required))
    _report_level(spec.control_fd, level, detail)

    try:
        os.chdir(spec.folder if os.access(spec.folder, os.X_OK) else "/")
        os.execvp(spec.command[0], spec.command)
    except OSError as error:
        _fail(f"cannot start {spec.command[0]}: {error.strerror}")


def _wants_landlock(spec: Spec, entered: Namespaces) -> bool:
    if entered.has_processes:  # The level `NAMESPACES` is reached, so Landlock is the layer on top.
        return spec.highest == levels.CONFINED
    # Lower levels use Landlock too wherever the kernel has it, because nothing else may be protecting the files there.
    return spec.highest != levels.NONE


def _restrict_files(spec: Spec, entered: Namespaces, missing: dict[str, str]) -> None:
    """Apply Landlock to this process, if the kernel has it. Raises OSError."""
    if landlock.abi() < landlock.MIN_ABI:
        missing[levels.CONFINED] = "the kernel has no Landlock"
        return

    ruleset = landlock.make_ruleset(file_rules.prepare_rules(spec, entered))
    landlock.restrict_self(ruleset)
    os.close(ruleset)


def _report_level(control_fd: int, level: str, detail: str) -> None:
    """Send the level to the node as the socket's first message, before any of the command's own code runs."""
    with suppress(BrokenPipeError):  # The node was stopped early, which the program will find out by itself.
        os.write(control_fd, encode_report(level, detail))


def _exit_like(status: int) -> NoReturn:
    """Exit as the program did, so that the parent process sees the same exit code or signal."""
    if os.WIFSIGNALED(status):
        number = os.WTERMSIG(status)
        if number != signal.SIGKILL:  # Its handler cannot be changed.
            signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)
    os._exit(os.WEXITSTATUS(status))


def _fail(cause: str) -> NoReturn:
    os.write(2, f"{CAUSE}{cause}\n".encode())
    os._exit(FAILED)
