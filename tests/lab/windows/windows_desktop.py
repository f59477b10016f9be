"""The real calls behind the detection of cards, games and blocked libraries, and behind the service's task."""

import ctypes
import os
import subprocess
import sys
import tempfile
import winreg
from collections.abc import Generator
from contextlib import contextmanager
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest
import win32api
import win32con
import win32gui

from peers.machine import contention, windows_errors
from peers.machine.discovery import find
from peers.machine.full_screen import full_screen_program
from peers.running.scheduled_task import task_xml
from peers.tools.doctor import windows
from peers.tools.doctor.finding import Verdict
from swarm.platform import desktop
from swarm.platform.display import NVIDIA_VENDOR, DisplayAdapter
from swarm.platform.files import user_id

WINE_ONLY = pytest.mark.skipif(
    not hasattr(ctypes.windll.ntdll, "wine_get_version"), reason="it would change a real PC's settings or screen"
)


@contextmanager
def registry_key(path: str, values: dict[str, str | int | list[str]]) -> Generator[None]:
    kinds = {str: winreg.REG_SZ, int: winreg.REG_DWORD, list: winreg.REG_MULTI_SZ}
    with winreg.CreateKey(winreg.HKEY_LOCAL_MACHINE, path) as key:
        for name, value in values.items():
            winreg.SetValueEx(key, name, 0, kinds[type(value)], value)
    try:
        yield
    finally:
        win32api.RegDeleteTree(win32con.HKEY_LOCAL_MACHINE, path)


@WINE_ONLY
@pytest.mark.parametrize(("pci_class", "is_card"), [("0300", True), ("0302", True), ("0403", False)])
def test_a_card_is_found_without_its_driver(pci_class: str, is_card: bool) -> None:
    device = r"PCI\VEN_10DE&DEV_2503"
    values = {
        "ClassGUID": "{4d36e968-e325-11ce-bfc1-08002be10318}",
        "DeviceDesc": "Video Controller",
        "HardwareID": [f"{device}&SUBSYS_00000000", f"{device}&CC_{pci_class}"],
    }
    with registry_key(rf"SYSTEM\CurrentControlSet\Enum\{device}\0", values):
        assert (DisplayAdapter("Video Controller", NVIDIA_VENDOR) in desktop.display_adapters()) == is_card
        assert ("NVIDIA card has no driver" in find().warning) == is_card


def test_system_libraries_are_found() -> None:
    assert desktop.has_system_library("kernel32.dll")
    assert not desktop.has_system_library("tapestry-missing.dll")


@WINE_ONLY
@pytest.mark.parametrize(
    ("style", "gap", "name"),
    [(win32con.WS_POPUP, 0, "python.exe"), (win32con.WS_POPUP, 40, ""), (win32con.WS_OVERLAPPEDWINDOW, 0, "")],
    ids=["borderless", "above the taskbar", "with a title bar"],
)
def test_a_full_screen_window_is_seen(style: int, gap: int, name: str) -> None:
    assert full_screen_program() == ""
    width = win32api.GetSystemMetrics(win32con.SM_CXSCREEN)
    height = win32api.GetSystemMetrics(win32con.SM_CYSCREEN) - gap
    window = win32gui.CreateWindow("STATIC", "game", style | win32con.WS_VISIBLE, 0, 0, width, height, 0, 0, 0, None)
    try:
        win32gui.SetForegroundWindow(window)
        assert full_screen_program() == name
    finally:
        win32gui.DestroyWindow(window)


def test_a_trainers_memory_report_can_be_read_while_it_is_open(tmp_path: Path) -> None:
    with tempfile.NamedTemporaryFile(prefix=contention.REPORT_PREFIX, dir=tmp_path) as report:
        report.truncate(5)
        assert list(contention._read_reports(tmp_path).values()) == [5 * 1024]


@WINE_ONLY
def test_smart_app_control_is_read_from_the_registry() -> None:
    key, name = windows.SMART_APP_CONTROL
    assert windows.check_smart_app_control().verdict is Verdict.GOOD
    with registry_key(key, {name: 1}):
        assert "WSL2" in windows.check_smart_app_control().remedy


def test_an_error_without_a_code_is_recognised_by_windows_message() -> None:
    error = f"DLL load failed while importing _C: {ctypes.FormatError(1455)}"
    assert "paging file" in windows_errors.find_remedy(error)


@pytest.mark.parametrize("command", ["doctor", "join"])
def test_a_library_that_does_not_load_gives_one_line(command: str, tmp_path: Path) -> None:
    (tmp_path / f"msgspec{EXTENSION_SUFFIXES[0]}").write_bytes(b"no library")
    search_path = os.pathsep.join([str(tmp_path), *sys.path])

    result = subprocess.run(
        [sys.executable, "-m", "peers", command], env={**os.environ, "PYTHONPATH": search_path}, capture_output=True
    )

    [line] = result.stderr.splitlines()
    assert line.startswith(b"tapestry: DLL load failed while importing msgspec")
    assert b"WSL2" in line
    assert result.returncode == 1


def test_schtasks_accepts_the_task(tmp_path: Path) -> None:
    task_file = tmp_path / "task.xml"
    task_file.write_bytes(task_xml(user_id(), tmp_path / "Łódź & 日本.pyw"))
    name = f"Tapestry-test-{os.getpid()}"

    assert subprocess.call(["schtasks", "/Create", "/TN", name, "/XML", task_file, "/F"]) == 0
    assert subprocess.call(["schtasks", "/Delete", "/TN", name, "/F"]) == 0
