"""Formats the commands that add packages to this installation, since a bare `pip_command` may belong to another one."""

import sys
from importlib.util import find_spec

from swarm.text.escaping import shell_program, shell_word


def pip_command(action: str) -> str:
    """Return the beginning of a pip command for this interpreter. `action` is "install" or "uninstall"."""
    if find_spec("pip") is None:  # uv makes environments without pip
        return f"uv pip {action} --python {shell_word(sys.executable)}"
    python = shell_program(sys.executable)
    if action == "uninstall":
        return f"{python} -m pip uninstall --yes"
    return f"{python} -m pip {action}"


def install_extra(name: str) -> str:
    """Return the command that installs one of Tapestry's optional extras."""
    return f'{pip_command("install")} "tapestry-swarm[{name}]"'
