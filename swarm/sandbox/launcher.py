"""Starts a program that the kernel keeps from everything it was not given. Runs in a small process of its own.

    launcher      the process that was started: new namespaces, then waits and ends as the program did
      guard       process 1 of the PID namespace: new root, no capabilities, system call filter; waits for the program
        program   puts on Landlock as well, and only then becomes the command

Layers that the host refuses are left out, and so are those above the highest level that was asked for. The three
processes exist at every level, so that nothing outlives the launcher. Imports only modules that load in milliseconds.
"""

import json
import os
import resource
import select
import signal
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from swarm.sandbox import kernel, landlock, levels, namespaces, places, seccomp, view
from swarm.sandbox.namespaces import Namespaces
from swarm.sandbox.spec import CAUSE, FAILED, Spec

_MAX_SPEC_BYTES = 1 << 24
_LONGEST_TEMPORARY = 60
"""The kernel takes 107 bytes as the path of a socket, and `multiprocessing` adds up to 40 to the temporary folder's."""


def main() -> NoReturn:
    """Reads the specification from standard input, and starts the program that it names; never returns."""
    with open(0, "rb", closefd=False) as file:
        spec = Spec.decode(file.read(_MAX_SPEC_BYTES))
    kernel.die_with_parent()
    if os.getppid() != spec.parent_pid:
        os._exit(FAILED)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # all processes get them: our parent ends us
        signal.signal(number, signal.SIG_IGN)
    _keep_only(spec)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core file would hold the data
    missing: dict[str, str] = {}
    own = _enter_namespaces(spec, missing)
    kernel.die_with_parent()  # anew: changing credentials can undo it
    alive, launcher_holds = os.pipe()
    told, tell = os.pipe()
    guard = os.fork()
    if guard == 0:
        os.close(launcher_holds)
        os.close(told)
        _guard(spec, own, missing, alive, tell)
    for descriptor in (alive, tell, *spec.descriptors):
        os.close(descriptor)
    if own.flags:
        kernel.drop_capabilities()
    _stop_with_terminal(guard)
    status = os.read(told, 16)
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(guard, signal.SIGKILL)  # the program's orphans
    ended = os.waitpid(guard, 0)[1]
    _end_like(int(status) if status else ended)


def _stop_with_terminal(guard: int) -> None:
    """Passes Ctrl+Z on to the guard and the program, which have left the terminal."""

    def stop(number: int, frame: object) -> None:
        with suppress(ProcessLookupError):
            os.killpg(guard, signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)  # goes on behind this line when the terminal says so
        with suppress(ProcessLookupError):
            os.killpg(guard, signal.SIGCONT)

    signal.signal(signal.SIGTSTP, stop)


def _keep_only(spec: Spec) -> None:
    """Closes every descriptor but standard input (from now on empty), output, error and those of the specification."""
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, 0)
    kept = {0, 1, 2, *spec.descriptors}
    # Only open ones are closed, not all numbers up to the limit: there may be a billion.
    for descriptor in _open_descriptors() - kept:
        with suppress(OSError):  # the one that the list was read through
            os.close(descriptor)
    for descriptor in spec.descriptors:
        os.set_inheritable(descriptor, True)


def _open_descriptors() -> set[int]:
    listed = Path("/proc/self/fd")
    return {int(path.name) for path in (listed if listed.is_dir() else Path("/dev/fd")).iterdir()}


def _enter_namespaces(spec: Spec, missing: dict[str, str]) -> Namespaces:
    if not kernel.is_supported():
        missing[levels.FILTERED] = f"no sandbox is built for {sys.platform} on {kernel.MACHINE}"
        return Namespaces()
    if spec.highest != levels.CONFINED:
        missing[levels.next_level(spec.highest)] = "no higher level was asked for"
    own = namespaces.find(spec.highest, _view(spec), missing)
    try:
        own.enter()
    except OSError as error:
        _fail(f"the host refuses namespaces that it gave a moment ago ({error}): try again")
    if spec.highest != levels.NONE:
        kernel.hide_memory()  # launcher and guard have no Landlock, and the program may see them in /proc
    return own


def _view(spec: Spec) -> view.View:
    return view.View(spec.root, (*spec.run, *spec.read, *spec.files), spec.write)


def _guard(spec: Spec, own: Namespaces, missing: dict[str, str], alive: int, tell: int) -> NoReturn:
    """Builds the sandbox, starts the program inside it and waits for its end."""
    # The kernel ends a PID namespace with its first process. Without one the guard must wake up, and end the others.
    kernel.die_with_parent(signal.SIGKILL if own.has_processes else signal.SIGCONT)
    if select.select([alive], [], [], 0)[0]:
        os._exit(FAILED)  # the launcher died before it was being watched
    os.setsid()  # else the program could slow down all that its terminal runs, through /proc/self/autogroup
    with suppress(OSError):
        if spec.nice and os.nice(spec.nice) and kernel.is_supported():
            kernel.nice_session(spec.nice)
    uncovered = _enter_view(spec, own) if own.has_view else ()
    if kernel.is_supported() and spec.highest != levels.NONE:
        _filter_calls(_sockets(spec, own, uncovered), missing)
    program = os.fork()
    if program == 0:
        os.close(alive)
        os.close(tell)
        _become_program(spec, own, missing, uncovered)
    for descriptor in (0, 1, 2, *spec.descriptors):
        os.close(descriptor)
    threading.Thread(target=_end_with_launcher, args=(alive,), daemon=True).start()
    ended, status = 0, 0
    while ended != program:
        ended, status = os.wait()
    os.write(tell, str(status).encode())
    os._exit(0)


def _end_with_launcher(alive: int) -> None:
    os.read(alive, 1)
    os.killpg(0, signal.SIGKILL)


def _enter_view(spec: Spec, own: Namespaces) -> tuple[str, ...]:
    """Returns the folders in which other programs' sockets can be seen."""
    try:
        uncovered = view.enter(_view(spec), has_processes=own.has_processes)
    except OSError as error:
        _fail(f"the host refuses a file system that it gave a moment ago ({error}): try again")
    if len(os.environ.get("TMPDIR", "")) > _LONGEST_TEMPORARY:
        os.environ["TMPDIR"] = view.SHORT_TMPDIR
    return uncovered


def _sockets(spec: Spec, own: Namespaces, uncovered: tuple[str, ...]) -> seccomp.Sockets:
    if own.has_view and not uncovered:
        return seccomp.Sockets.ALL_OWN
    if spec.has_driver:
        return seccomp.Sockets.UNCONNECTED
    return seccomp.Sockets.LOOPBACK if own.has_network else seccomp.Sockets.PAIRS


def _filter_calls(sockets: seccomp.Sockets, missing: dict[str, str]) -> None:
    """Drops all capabilities, and allows only the system calls that a trainer needs."""
    try:
        kernel.drop_capabilities()
        kernel.forbid_new_privileges()
        seccomp.install(seccomp.trainer_filter(sockets))
    except OSError as error:
        missing[levels.FILTERED] = f"the kernel has no system call filters ({error.strerror})"


def _become_program(spec: Spec, own: Namespaces, missing: dict[str, str], uncovered: tuple[str, ...]) -> NoReturn:
    """Completes the sandbox, tells the node the level reached, and becomes the program."""
    done = "namespaces for users, network, mounts, processes and IPC, system calls filtered"
    # Lower levels keep Landlock wherever the kernel has it: nothing else may guard their files.
    wants_landlock = spec.highest == levels.CONFINED if own.has_processes else spec.highest != levels.NONE
    if kernel.is_supported() and wants_landlock:
        try:
            _restrict_files(spec, own, missing)
            done += f", Landlock {landlock.abi()}"
        except OSError as error:
            missing[levels.CONFINED] = f"the host refuses Landlock ({error.filename}: {error.strerror})"
    level, detail = levels.level_reached(missing, done)
    if uncovered:
        lacks = "connections" if spec.has_driver else "unix sockets"
        detail += f"; no {lacks}, because no overlay can be put over {uncovered[0]}"
    if not levels.is_enough(level, spec.required):
        _fail(levels.refusal(level, levels.with_remedy(level, detail), spec.required))
    message = json.dumps({"t": "Confined", "isolation": level, "detail": detail}).encode() + b"\n"
    with suppress(BrokenPipeError):  # the node was stopped early, which the program finds out by itself
        os.write(spec.control_fd, message)
    try:
        os.chdir(spec.folder if os.access(spec.folder, os.X_OK) else "/")
        os.execvp(spec.command[0], spec.command)
    except OSError as error:
        _fail(f"cannot start {spec.command[0]}: {error.strerror}")


def _restrict_files(spec: Spec, own: Namespaces, missing: dict[str, str]) -> None:
    if landlock.abi() < landlock.MIN_ABI:
        missing[levels.CONFINED] = "the kernel has no Landlock"
        return
    rules = landlock.Rules(
        run=spec.run,
        read=(*spec.read, *spec.files, "/proc"),
        write=(*spec.write, *(view.TEMPORARY if own.has_view else ())),
        write_into=_thread_names(spec, own),
        share=_shared_memory(spec) if spec.has_driver and not own.has_view else (),
        use=view.devices(),
        without_tcp=not own.has_network,
        without_others=True,
    )
    ruleset = landlock.make_ruleset(rules)
    landlock.restrict_self(ruleset)
    os.close(ruleset)


def _thread_names(spec: Spec, own: Namespaces) -> tuple[str, ...]:
    """The part of /proc that may be written. CUDA does not start unless it can name its threads there."""
    if own.has_processes or (spec.has_driver and own.has_view):
        return ("/proc",)  # a view has made the kernel's own entries read-only
    if not spec.has_driver:
        return ()
    # Only this process's threads: all of /proc would give root /proc/sys. The rule is for one inode, and the kernel
    # makes a new one after it has dropped the folder from its cache. So the program keeps the folder open.
    threads = "/proc/self/task"
    os.set_inheritable(os.open(threads, os.O_PATH), True)
    return (threads,)


def _shared_memory(spec: Spec) -> tuple[str, ...]:
    """The host's /dev/shm, unless the data or the state folder with the peer's key lies in it."""
    os.umask(0o077)  # other users list that folder too
    own = map(Path, (*spec.read, *spec.write))
    return () if places.find_overlap(own, (view.SHARED_MEMORY,)) else (view.SHARED_MEMORY,)


def _end_like(status: int) -> NoReturn:
    """Ends as the program did, so that the parent process sees the same status."""
    if os.WIFSIGNALED(status):
        signal.signal(os.WTERMSIG(status), signal.SIG_DFL) if os.WTERMSIG(status) != signal.SIGKILL else None
        os.kill(os.getpid(), os.WTERMSIG(status))
    os._exit(os.WEXITSTATUS(status))


def _fail(cause: str) -> NoReturn:
    os.write(2, f"{CAUSE}{cause}\n".encode())
    os._exit(FAILED)
