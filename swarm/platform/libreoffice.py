"""Finds LibreOffice, says how to install it, and has it convert files.

On Linux it is loaded as a library (LibreOfficeKit), which starts once for any number of files. Its command would not
start in a sandbox at all, because it has to open a socket. Other systems have no sandbox, and there the library expects
to own the desktop's main thread, so they run the command.
"""

import atexit
import ctypes
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, Protocol

from swarm.platform.processes import kill_group, start_group
from swarm.platform.program import Program

Component = Literal["writer", "calc", "impress"]

MAX_SILENCE_S = 20 if sys.platform == "linux" else 70
"""A process that waits for a conversion, and uses no processor time for this long, is stuck."""
_COMMAND_LIMIT_S = 60
_KIT_LIBRARIES = ("libmergedlo.so", "libsofficeapp.so")
_COMPONENT_LIBRARIES: dict[Component, str] = {"writer": "libswlo.so", "calc": "libsclo.so", "impress": "libsdlo.so"}
_SYSTEM_SETTINGS = ("/etc/libreoffice", "/etc/fonts", "/var/cache/fontconfig")
_INSTALL_COMMANDS = {
    "debian": "sudo apt install libreoffice-writer libreoffice-calc libreoffice-impress",
    "fedora": "sudo dnf install libreoffice-writer libreoffice-calc libreoffice-impress",
    "suse": "sudo zypper install libreoffice-writer libreoffice-calc libreoffice-impress",
    "arch": "sudo pacman -S libreoffice-still",
    "alpine": "sudo apk add libreoffice",
}
_SETTINGS = (
    ("Common/Security/Scripting", "DisableMacrosExecution", "true"),
    ("Common/Security/Scripting", "DisableActiveContent", "true"),
    ("Common/Security/Scripting", "BlockUntrustedRefererLinks", "true"),
    # Each program has its own number for never updating links.
    ("Writer/Content/Update", "Link", "2"),
    ("Calc/Content/Update", "Link", "1"),
    ("Common/Filter/PDF/Export", "ExportHiddenSlides", "false"),
    ("Common/Filter/PDF/Export", "ExportNotesPages", "false"),
    ("Common/Filter/HTML/Export", "Encoding", "76"),  # UTF-8
)
_NO_PLAIN_TEXT = (
    '<item oor:path="/org.openoffice.TypeDetection.Types/Types"><node oor:name="generic_Text" oor:op="remove"/></item>'
)
"""Otherwise a damaged file is opened as plain text, which shows everything in it."""


class ConversionError(Exception):
    """LibreOffice cannot open a file, or cannot save it in a format."""


class Converter(Protocol):
    """LibreOffice with a profile of its own, in which macros do not run and links are not followed."""

    def convert(self, source: Path, endings: Sequence[str]) -> None:
        """Save a file beside itself with each of the endings, such as ".pdf". Raises ConversionError."""
        ...


def find_program() -> Path | None:
    """Return the real path of `soffice`, or None if there is none that can be used."""
    candidates = [Path(path) for path in map(shutil.which, ("soffice", "libreoffice")) if path]
    if sys.platform == "win32":
        candidates.append(Path(os.environ.get("PROGRAMFILES", "C:/Program Files"), "LibreOffice/program/soffice.exe"))
    elif sys.platform == "darwin":
        candidates.append(Path("/Applications/LibreOffice.app/Contents/MacOS/soffice"))
    else:
        with suppress(OSError):
            candidates += sorted(Path("/opt").glob("libreoffice*/program/soffice"), reverse=True)

    for candidate in candidates:
        program = candidate.resolve()
        # A snap or a flatpak has only a launcher here.
        if program.is_file() and (sys.platform != "linux" or _find_library(program)):
            return program
    return None


def _find_library(program: Path) -> Path | None:
    return next(filter(Path.is_file, map(program.with_name, _KIT_LIBRARIES)), None)


def is_installed(component: Component) -> bool:
    """Return whether one of LibreOffice's programs is installed. Linux distributions package them separately."""
    program = find_program()
    if program is None:
        return False
    return sys.platform != "linux" or program.with_name(_COMPONENT_LIBRARIES[component]).is_file()


def install_advice() -> str:
    """Return how to install LibreOffice on this system, in words that can follow a colon."""
    if sys.platform == "win32":
        return "install it with `winget install TheDocumentFoundation.LibreOffice`"
    if sys.platform == "darwin":
        return "install it with `brew install --cask libreoffice`"
    with suppress(OSError):
        release = platform.freedesktop_os_release()
        for family in (release["ID"], *release.get("ID_LIKE", "").split()):
            if family in _INSTALL_COMMANDS:
                return f"install it with `{_INSTALL_COMMANDS[family]}`"
    return "install it from libreoffice.org"


def needed_paths() -> tuple[str, ...]:
    """Return what a Linux sandbox has to show besides the system's folders, so that LibreOffice runs in it."""
    program = find_program()
    if program is None:
        return ()
    installed = [str(program.parents[1] / name) for name in ("program", "share", "presets")]
    links = filter(None, map(shutil.which, ("soffice", "libreoffice")))
    return (*installed, *links, *_SYSTEM_SETTINGS)


def start_converter(program: Path, folder: Path) -> Converter:
    """Return a converter that keeps its profile in an empty folder. Raises OSError.

    On Linux, LibreOffice then stays in this process, so call this only once, and in a process that exists for it.
    """
    profile = folder / "profile"
    _write_settings(profile)
    if sys.platform == "linux":
        return LibraryConverter(program, profile)
    return CommandConverter(program, profile)


def _write_settings(profile: Path) -> None:
    items = "".join(
        f'<item oor:path="/org.openoffice.Office.{group}"><prop oor:name="{name}"><value>{value}</value></prop></item>'
        for group, name, value in _SETTINGS
    )
    (profile / "user").mkdir(parents=True)
    document = f'<oor:items xmlns:oor="http://openoffice.org/2001/registry">{items}{_NO_PLAIN_TEXT}</oor:items>'
    (profile / "user/registrymodifications.xcu").write_text(document, encoding="utf-8")


class CommandConverter:
    """Runs `soffice` for each conversion."""

    def __init__(self, program: Path, profile: Path) -> None:
        self._command = (str(program), f"-env:UserInstallation={profile.as_uri()}", "--headless", "--norestore")

    def convert(self, source: Path, endings: Sequence[str]) -> None:
        for ending in endings:
            arguments = ("--convert-to", ending.removeprefix("."), "--outdir", str(source.parent), str(source))
            process = start_group(Program([*self._command, *arguments]))
            try:
                process.wait(_COMMAND_LIMIT_S)
            except subprocess.TimeoutExpired:
                kill_group(process)
                process.wait()
                raise ConversionError(f"LibreOffice takes more than {_COMMAND_LIMIT_S} seconds for it") from None
            if not source.with_suffix(ending).exists():  # the exit code is 0 even then
                raise ConversionError


class LibraryConverter:
    """Calls LibreOfficeKit, whose objects begin with a pointer to a table of C functions (`LibreOfficeKit.h`)."""

    # The positions in those tables, which never change.
    _OFFICE_LOAD = 2
    _DOCUMENT_DESTROY = 1
    _DOCUMENT_SAVE_AS = 2

    def __init__(self, program: Path, profile: Path) -> None:
        # The text must not depend on the user's fonts, language or extensions. Those may also load a second Python.
        no_extensions = (profile / "extensions").as_uri()
        os.environ.update(dict.fromkeys(("BUNDLED_EXTENSIONS", "UNO_SHARED_PACKAGES_CACHE"), no_extensions))
        os.environ.update(dict.fromkeys(("HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"), str(profile)))
        os.environ.update(LC_ALL="C.UTF-8", LANGUAGE="en_US", SAL_DISABLE_OPENCL="1")

        start = ctypes.CDLL(str(_find_library(program))).libreofficekit_hook_2
        start.restype = ctypes.c_void_p
        self._office: int | None = start(os.fsencode(program.parent), profile.as_uri().encode())
        if not self._office:
            raise OSError("LibreOfficeKit does not start")
        atexit.register(os._exit, 0)  # its threads would crash or block an orderly exit

    def convert(self, source: Path, endings: Sequence[str]) -> None:
        document = _call(self._office, self._OFFICE_LOAD, ctypes.c_void_p, source.as_uri())
        if not document:
            raise ConversionError
        try:
            for ending in endings:
                target = source.with_suffix(ending).as_uri()
                if not _call(document, self._DOCUMENT_SAVE_AS, ctypes.c_int, target, ending.removeprefix("."), ""):
                    raise ConversionError
        finally:
            _call(document, self._DOCUMENT_DESTROY, None)


def _call(instance: int | None, position: int, result_type: Any, *arguments: str) -> Any:
    """Call a method of one of LibreOfficeKit's objects."""
    table = ctypes.cast(ctypes.c_void_p(instance), ctypes.POINTER(ctypes.POINTER(ctypes.c_void_p)))[0]
    signature = ctypes.CFUNCTYPE(result_type, ctypes.c_void_p, *[ctypes.c_char_p] * len(arguments))
    return signature(table[position])(instance, *map(str.encode, arguments))
