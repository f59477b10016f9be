"""Writes the commands that add packages to this installation. A bare `pip` may belong to another one."""

import sys
from importlib.util import find_spec

from swarm.printable import shell_word


def pip(action: str) -> str:
    """The beginning of a command, for the action "install" or "uninstall"."""
    if find_spec("pip") is None:  # uv makes environments without pip
        return f"uv pip {action} --python {shell_word(sys.executable)}"
    return f"{shell_word(sys.executable)} -m pip {action}" + " --yes" * (action == "uninstall")


def install_extra(name: str) -> str:
    return f'{pip("install")} "tapestry-swarm[{name}]"'
