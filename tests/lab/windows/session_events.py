"""Sends a process of the lab what Windows sends for Ctrl+C, a closed console and a sign-out."""

import ctypes

import win32api
import win32con
import win32gui
import win32process

from swarm.platform.windows.session import WINDOW_CLASS


def press_ctrl_c(pid: int) -> None:
    _send_console_event(pid, win32con.CTRL_C_EVENT)


def close_console(pid: int) -> None:
    _send_console_event(pid, win32con.CTRL_CLOSE_EVENT)


def _send_console_event(pid: int, event: int) -> None:
    """A console starts a thread at `CtrlRoutine`, which has the same address in every process."""
    routine = ctypes.cast(ctypes.windll.kernelbase.CtrlRoutine, ctypes.c_void_p).value
    process = win32api.OpenProcess(win32con.PROCESS_ALL_ACCESS, False, pid)
    win32process.CreateRemoteThread(process, None, 0, routine, event, 0)


def windows_of(pid: int) -> list[int]:
    windows: list[int] = []
    win32gui.EnumWindows(lambda window, _: windows.append(window), None)
    own_windows = [window for window in windows if win32process.GetWindowThreadProcessId(window)[1] == pid]
    return [window for window in own_windows if win32gui.GetClassName(window) == WINDOW_CLASS]


def sign_out(pid: int) -> None:
    """Return when the process has answered or ended. Windows would then kill it."""
    (window,) = windows_of(pid)
    assert win32gui.SendMessage(window, win32con.WM_QUERYENDSESSION, 0, 0)
    win32gui.SendMessage(window, win32con.WM_ENDSESSION, 1, 0)
