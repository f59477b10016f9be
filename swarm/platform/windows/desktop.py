"""The graphics hardware, the screen and the settings of Windows. ctypes makes the calls that pywin32 lacks."""

import ctypes
import re
import sys
import winreg
from contextlib import closing, suppress
from ctypes import wintypes
from pathlib import Path
from typing import Any, cast

import pywintypes
import win32api
import win32con
import win32gui
import win32process

from swarm.platform.display import DisplayAdapter, Foreground

assert sys.platform == "win32"

# From setupapi.h.
_DIGCF_PRESENT = 2
_DIGCF_ALLCLASSES = 4
_SPDRP_DEVICEDESC = 0
_SPDRP_HARDWAREID = 1
_MAX_PROPERTY_CHARACTERS = 2048
_DISPLAY_HARDWARE_ID = re.compile(r"PCI\\VEN_([0-9A-F]{4})&DEV_[0-9A-F]{4}&CC_03", re.IGNORECASE)
"""The PCI class 03 comes from the hardware, whereas Windows' own class "Display" needs a driver."""

# From shellapi.h.
_QUNS_NOT_PRESENT = 1
_QUNS_RUNNING_D3D_FULL_SCREEN = 3

_MAX_PATH_CHARACTERS = 32768


class _DeviceInfo(ctypes.Structure):
    """SP_DEVINFO_DATA, which names one device of a set."""

    _fields_ = (
        ("size", wintypes.DWORD),
        ("class_guid", wintypes.BYTE * 16),
        ("instance", wintypes.DWORD),
        ("reserved", wintypes.LPVOID),
    )


def display_adapters() -> list[DisplayAdapter]:
    setup = ctypes.windll.setupapi
    setup.SetupDiGetClassDevsW.restype = wintypes.HANDLE
    # After a failure, the handle is one in which the next call finds no device.
    devices = wintypes.HANDLE(setup.SetupDiGetClassDevsW(None, "PCI", None, _DIGCF_PRESENT | _DIGCF_ALLCLASSES))
    device = _DeviceInfo(size=ctypes.sizeof(_DeviceInfo))
    adapters: list[DisplayAdapter] = []
    try:
        index = 0
        while setup.SetupDiEnumDeviceInfo(devices, index, ctypes.byref(device)):
            match = _DISPLAY_HARDWARE_ID.search(_read_property(devices, device, _SPDRP_HARDWAREID))
            if match:
                name = _read_property(devices, device, _SPDRP_DEVICEDESC)
                adapters.append(DisplayAdapter(name, vendor=int(match[1], 16)))
            index += 1
    finally:
        setup.SetupDiDestroyDeviceInfoList(devices)
    return adapters


def _read_property(devices: wintypes.HANDLE, device: _DeviceInfo, number: int) -> str:
    """Return a device's property, or "" if it has none. Null characters separate the items of a list."""
    text = ctypes.create_unicode_buffer(_MAX_PROPERTY_CHARACTERS)
    read = ctypes.windll.setupapi.SetupDiGetDeviceRegistryPropertyW
    read(devices, ctypes.byref(device), number, None, text, ctypes.sizeof(text), None)
    return ctypes.wstring_at(text, len(text)).rstrip("\0")


def has_system_library(name: str) -> bool:
    return Path(win32api.GetSystemDirectory(), name).exists()


def foreground() -> Foreground | None:
    state = ctypes.c_int()  # It stays 0, which is no state, if the call fails.
    ctypes.windll.shell32.SHQueryUserNotificationState(ctypes.byref(state))
    window = win32gui.GetForegroundWindow()
    if window in (0, win32gui.GetDesktopWindow()) or state.value == _QUNS_NOT_PRESENT:
        return None

    # QUNS_BUSY should report borderless games, but NVIDIA's overlay causes it on an empty desktop too
    # (microsoft/PowerToys#45548). So the window itself is measured.
    is_exclusive = state.value == _QUNS_RUNNING_D3D_FULL_SCREEN
    try:
        return Foreground(program=_program_of(window), fills_monitor=_fills_monitor(window), is_exclusive=is_exclusive)
    except pywintypes.error:  # The window has just closed.
        return None


def _program_of(window: int) -> str:
    _, process_id = win32process.GetWindowThreadProcessId(window)
    try:
        process = win32api.OpenProcess(win32con.PROCESS_QUERY_LIMITED_INFORMATION, False, process_id)
    except pywintypes.error:  # Anti-cheat software may hide a game's process.
        return ""

    # psutil's way to the name fails under Wine, so it could not be tested.
    path = ctypes.create_unicode_buffer(_MAX_PATH_CHARACTERS)
    length = wintypes.DWORD(len(path))
    with closing(cast(Any, process)):
        ctypes.windll.kernel32.QueryFullProcessImageNameW(wintypes.HANDLE(int(process)), 0, path, ctypes.byref(length))
    return Path(path.value).name


def _fills_monitor(window: int) -> bool:
    # With a hidden taskbar, an ordinary maximised window covers its monitor too.
    style = win32gui.GetWindowLong(window, win32con.GWL_STYLE)
    if style & win32con.WS_CAPTION == win32con.WS_CAPTION:
        return False

    monitor = win32api.MonitorFromWindow(window, win32con.MONITOR_DEFAULTTONEAREST)
    monitor_left, monitor_top, monitor_right, monitor_bottom = win32api.GetMonitorInfo(monitor)["Monitor"]
    left, top, right, bottom = win32gui.GetWindowRect(window)
    return left <= monitor_left and top <= monitor_top and right >= monitor_right and bottom >= monitor_bottom


def registry_number(key: str, name: str) -> int | None:
    value = _read_registry(winreg.HKEY_LOCAL_MACHINE, key, name)
    return value if isinstance(value, int) else None


def user_country() -> str:
    value = _read_registry(winreg.HKEY_CURRENT_USER, r"Control Panel\International\Geo", "Name")
    return value if isinstance(value, str) else ""


def _read_registry(root: int, key: str, name: str) -> object:
    with suppress(OSError), winreg.OpenKey(root, key) as opened:
        value, _type = winreg.QueryValueEx(opened, name)
        return value
    return None
