"""Chooses the files that a sandboxed program may use, as rules for Landlock (`landlock.py`).

The rules depend on the namespaces that the host has allowed. With a *view*, the program has its own file system
(`view.py`), whose /tmp and /dev/shm are private. Without one, it sees those of the host. A program that loads a GPU's
*driver* needs a little more than others.
"""

import os
from pathlib import Path

from swarm.sandbox import landlock, places, view
from swarm.sandbox.namespaces import Namespaces
from swarm.sandbox.spec import Spec


def prepare_rules(spec: Spec, entered: Namespaces) -> landlock.AccessRules:
    """Return the rules for this process. For a driver, this may also open a folder and tighten the umask."""
    # Without a view, /tmp and /dev/shm are the host's, where the program could leave data for others to pick up.
    private_temporary = view.TEMPORARY if entered.has_view else ()
    needs_host_shared_memory = spec.has_driver and not entered.has_view
    return landlock.AccessRules(
        run=spec.run,
        read=(*spec.read, *spec.files, "/proc"),
        write=(*spec.write, *private_temporary),
        write_into=_writable_proc(spec, entered),
        share=_host_shared_memory(spec) if needs_host_shared_memory else (),
        use=view.devices(),
        without_tcp=not entered.has_network,
        without_others=True,
    )


def _writable_proc(spec: Spec, entered: Namespaces) -> tuple[str, ...]:
    """Return the part of /proc that may be written. CUDA does not start unless it can name its threads there."""
    if entered.has_processes or (spec.has_driver and entered.has_view):
        return ("/proc",)  # The view has already made the kernel's own entries read-only.
    if not spec.has_driver:
        return ()

    # Allow only this process's threads, because all of /proc would let root change the kernel's settings in /proc/sys.
    # A rule applies to one inode, and the kernel makes a new one whenever it has dropped the folder from its cache, so
    # the program has to keep the folder open.
    threads = "/proc/self/task"
    os.set_inheritable(os.open(threads, os.O_PATH), True)
    return (threads,)


def _host_shared_memory(spec: Spec) -> tuple[str, ...]:
    """Return the host's /dev/shm for a driver, unless the data or the state folder with the peer's key is inside it."""
    os.umask(0o077)  # Other users can list that folder, and must not read what the program puts there.
    private_paths = map(Path, (*spec.read, *spec.write))
    if places.find_overlap(private_paths, (view.SHARED_MEMORY,)):
        return ()
    return (view.SHARED_MEMORY,)
