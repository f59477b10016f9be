"""Obtains the right to create network namespaces, which the WAN lab needs.

Root already has it. Other users get it by becoming root of a user namespace, if the system allows that.
"""

import os
import shutil
import subprocess
import sys

from benchmarks.wan import namespace
from swarm.errors import TapestryError

_UNSHARE = ("unshare", "--user", "--map-root-user", "--")


def become_root_of_a_user_namespace() -> None:
    """Replace this process with the same command in a new user namespace, or return at once if it already is root.

    The user gains no rights outside that namespace.

    Raises:
        TapestryError: The system does not allow it. The message names the remedy.
    """
    if os.geteuid() == 0:
        return
    if shutil.which(_UNSHARE[0]) is None:
        raise TapestryError("`unshare` is not installed: it comes with the package util-linux")

    probe = subprocess.run([*_UNSHARE, "unshare", "--net", "true"], capture_output=True, text=True, check=False)
    if probe.returncode != 0:
        error_lines = probe.stderr.strip().splitlines()
        cause = error_lines[0] if error_lines else "no reason given"
        remedy = "run as root, or allow unprivileged user namespaces"
        raise TapestryError(f"this system lets only root make network namespaces ({cause}): {remedy}")
    if not os.access(namespace.TUN_DEVICE, os.R_OK | os.W_OK):
        raise TapestryError(
            f"{namespace.TUN_DEVICE} is open to root only: run as root, or `chmod 666` it as most systems do"
        )

    os.execvp(_UNSHARE[0], [*_UNSHARE, sys.executable, *sys.orig_argv[1:]])
