"""The checks of `tapestry doctor` for what native Windows may block: libraries, folders, paths and connections."""

import socket
import sys
from collections.abc import Iterator, Sequence
from importlib import import_module
from pathlib import Path

from multiaddr import Multiaddr

from peers.machine import discovery
from peers.machine.sandboxed import run_inside
from peers.machine.windows_errors import FIREWALL_REMEDY, LONG_PATH_REMEDY, USE_WSL2, find_remedy
from peers.tools.doctor.finding import Finding, good, note, wrong
from swarm.platform import desktop
from swarm.sandbox import levels

NATIVE_MODULES = ("numpy", "tokenizers", "safetensors", "torch")
"""The modules with DLLs that only a trainer loads. `doctor` itself would not have started without the others."""

# Each setting is a key of the registry and the name of a value.
SMART_APP_CONTROL = (r"SYSTEM\CurrentControlSet\Control\CI\Policy", "VerifiedAndReputablePolicyState")
LONG_PATHS = (r"SYSTEM\CurrentControlSet\Control\FileSystem", "LongPathsEnabled")
_FOLDER_ACCESS_KEY = r"Microsoft\Windows Defender\Windows Defender Exploit Guard\Controlled Folder Access"
FOLDER_ACCESS = (rf"SOFTWARE\{_FOLDER_ACCESS_KEY}", "EnableControlledFolderAccess")
_FOLDER_ACCESS_POLICY = (rf"SOFTWARE\Policies\{_FOLDER_ACCESS_KEY}", "EnableControlledFolderAccess")
_ON = 1
_EVALUATING = 2

_MAX_STATE_CHARACTERS = 100
"""A path may have 259 characters, and the names below a state folder contain up to two hashes."""
_CONNECT_LIMIT_S = 1.0
"""A firewall on this machine refuses at once."""


def all_findings(state: Path) -> Iterator[Finding]:
    """Run the checks that need no network."""
    yield note("Windows", "the native peer is experimental, and for open text", f"for private text, {USE_WSL2}")
    yield check_loading(NATIVE_MODULES)
    yield check_smart_app_control()
    yield check_path_length(state)


def check_loading(modules: Sequence[str]) -> Finding:
    """Check that Windows lets these modules load. Another process tries, because an old C++ runtime may crash it."""
    names = ", ".join(modules)
    result = run_inside((sys.executable, "-P", "-c", f"import {names}"), discovery.LIMIT_S, highest=levels.NONE)
    if result.code == 0:
        return good("DLLs", f"those of {names} load")
    return wrong("DLLs", result.cause, find_remedy(result.errors) or f"install Tapestry again, or {USE_WSL2}")


def check_kernels() -> Finding:
    """Check that Tapestry's own compiled loops load. Without them, a peer falls back to slower ones."""
    try:
        import_module("swarm.vector._kernels")
    except ImportError as error:
        remedy = find_remedy(str(error)) or "install Tapestry's wheel for Windows (docs/guides/installing.md)"
        return note("codec", f"its loops run in torch, which takes about twice the processor time ({error})", remedy)
    return good("codec", "its loops are compiled")


def check_smart_app_control() -> Finding:
    """Warn of Smart App Control even if everything loads today, because it judges each new file by its reputation."""
    setting = desktop.registry_number(*SMART_APP_CONTROL)
    if setting not in (_ON, _EVALUATING):
        return good("Smart App Control", "off")
    state = "is on" if setting == _ON else "may turn itself on"
    return note("Smart App Control", f"it {state}, and can block unsigned libraries", f"if it does, {USE_WSL2}")


def check_path_length(state: Path) -> Finding:
    """Check that the state folder's path leaves room for the files in it."""
    if desktop.registry_number(*LONG_PATHS) == _ON:
        return good("paths", "long ones are allowed")
    length = len(str(state.absolute()))
    if length <= _MAX_STATE_CHARACTERS:
        return good("paths", "that of the state folder is short")
    return note(
        "paths", f"the state folder takes {length} of the 259 characters that a path may have", LONG_PATH_REMEDY
    )


def has_controlled_folders() -> bool:
    """Return whether Microsoft Defender keeps unknown programs from writing to folders such as Documents."""
    return _ON in (desktop.registry_number(*FOLDER_ACCESS), desktop.registry_number(*_FOLDER_ACCESS_POLICY))


def check_firewall(joins: Sequence[Multiaddr]) -> Iterator[Finding]:
    """Yield a finding if this machine itself forbids a connection to one of these addresses."""
    for address in joins:
        host, port, *_ = address.values()
        try:
            socket.create_connection((host, port), _CONNECT_LIMIT_S).close()
        except PermissionError:
            yield note("firewall", f"Windows forbids a connection to {address}", FIREWALL_REMEDY)
            return
        except OSError:  # The network's own check has reported this.
            continue
