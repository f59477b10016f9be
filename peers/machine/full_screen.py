"""Detects a full-screen program on Windows, which is usually a game. A full-screen video counts too."""

from swarm.platform import desktop
from swarm.text.escaping import printable

_NOT_GAMES = (
    "explorer.exe",  # the desktop itself, and the task switcher
    "lockapp.exe",
    "logonui.exe",
    "screenclippinghost.exe",
    "snippingtool.exe",
    "nvidia overlay.exe",
    "nvidia share.exe",
    "windowsterminal.exe",  # it may be showing this peer
)
"""Programs whose windows fill the screen, although nobody is waiting for the machine."""
_SCREEN_SAVER_SUFFIX = ".scr"


def full_screen_program() -> str:
    """Return the name of the program that the user has in full screen, or "" if there is none."""
    window = desktop.foreground()
    if window is None or not (window.is_exclusive or window.fills_monitor):
        return ""
    file_name = window.program.lower()
    if file_name in _NOT_GAMES or file_name.endswith(_SCREEN_SAVER_SUFFIX):
        return ""
    return printable(window.program) or "a program"
