"""Confines the process in which LibreOffice converts documents, since a document can name other files and addresses.

This needs no namespaces, so it also works inside a trainer's sandbox, which it narrows further.
"""

from contextlib import suppress
from pathlib import Path

from swarm.platform import libreoffice
from swarm.sandbox import kernel, landlock, places, seccomp

_OWN_PROCESS = "/proc/self"
_DEVICES = ("/dev/null", "/dev/random", "/dev/urandom")


def confine_converter(code: Path, scratch: Path) -> None:
    """Leave this process no network, and no files but programs, fonts and `scratch`, as far as the kernel allows.

    The process must have only one thread. `code` is a folder from which it has yet to import modules.
    """
    if not kernel.is_supported():
        return
    if landlock.abi() >= landlock.MIN_ABI:
        rules = landlock.AccessRules(
            run=(*places.python_paths(), *libreoffice.needed_paths()),
            read=(str(code), _OWN_PROCESS, "/etc/ld.so.cache"),
            write=(str(scratch),),
            use=_DEVICES,
            without_tcp=True,
            without_others=True,
        )
        landlock.restrict_self(landlock.make_ruleset(rules))
    with suppress(OSError):  # the kernel has no filters
        kernel.forbid_new_privileges()
        seccomp.install(seccomp.trainer_filter(seccomp.Sockets.PAIRS))
