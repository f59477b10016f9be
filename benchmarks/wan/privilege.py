"""The right to make network namespaces: root has it, others get it as root of a user namespace, where allowed."""

import os
import shutil
import subprocess
import sys

from benchmarks.wan import namespace
from swarm.errors import TapestryError

_UNSHARE = ("unshare", "--user", "--map-root-user", "--")


def become_root_of_a_user_namespace() -> None:
    """Starts this very command again inside a user namespace; returns at once for root.

    Outside of that namespace the user has no more rights than before.

    Raises:
        TapestryError: the system does not allow it; the message names the remedy.
    """
    if os.geteuid() == 0:
        return
    if shutil.which(_UNSHARE[0]) is None:
        raise TapestryError("`unshare` is not installed: it comes with the package util-linux")
    probe = subprocess.run([*_UNSHARE, "unshare", "--net", "true"], capture_output=True, text=True, check=False)
    if probe.returncode != 0:
        cause, *_ = probe.stderr.strip().splitlines() or ["no reason given"]
        remedy = "run as root, or allow unprivileged user namespaces"
        raise TapestryError(f"this system lets only root make network namespaces ({cause}): {remedy}")
    if not os.access(namespace.TUN_DEVICE, os.R_OK | os.W_OK):
        raise TapestryError(
            f"{namespace.TUN_DEVICE} is open to root only: run as root, or `chmod 666` it as most systems do"
        )
    os.execvp(_UNSHARE[0], [*_UNSHARE, sys.executable, *sys.orig_argv[1:]])
