"""Formats commands for this installation's tools, since a bare `pip` or `hf` may be missing or belong to another."""

import shutil
import sys
import sysconfig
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


def hub_login_command() -> str:
    """Return the command that stores a token for Hugging Face. `uv tool install` puts no `hf` on the path."""
    own_program = shutil.which("hf", path=sysconfig.get_path("scripts"))
    if own_program is None or own_program == shutil.which("hf"):
        return "hf auth login"
    return f"{shell_program(own_program)} auth login"
