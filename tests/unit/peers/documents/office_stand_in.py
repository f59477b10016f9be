"""Installs a stand-in for LibreOffice, so that everything around it is tested on machines that lack it.

The stand-in is a `soffice` command. Its input is a zip archive that holds the result for each format, and perhaps a
script that runs first.
"""

import io
import os
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from peers.documents import process
from swarm.platform import libreoffice
from tests.unit.peers.data.sample_documents import docx_paragraph, make_docx

NAMESPACES = " ".join(
    f'xmlns:{name}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"' for name in ("office", "text", "table")
)
_LIBRARIES = ("libmergedlo.so", "libswlo.so", "libsclo.so", "libsdlo.so")
_SOFFICE = """\
import sys, zipfile
from pathlib import Path

source = Path(sys.argv[-1])
ending = sys.argv[sys.argv.index("--convert-to") + 1]
with zipfile.ZipFile(source) as results:
    if "script" in results.namelist():
        exec(results.read("script"))
    source.with_suffix(f".{ending}").write_bytes(results.read(ending))
"""
_WORKER = """\
import runpy, sys

runpy.run_path(sys.argv[1])
from peers.documents import worker
from swarm.platform import libreoffice

libreoffice.LibraryConverter = libreoffice.CommandConverter
libreoffice._COMMAND_LIMIT_S = {limit_s}
worker.main(parent_pid=int(sys.argv[2]))
"""


def use_worker(monkeypatch: pytest.MonkeyPatch, limit_s: float = 60) -> None:
    """Have new parser processes convert with the command, as on Windows and macOS."""
    process.close_idle_processes()
    entry_point = str(Path(process.__file__).with_name("__main__.py"))
    monkeypatch.setattr(process, "COMMAND", (sys.executable, "-P", "-c", _WORKER.format(limit_s=limit_s), entry_point))


@pytest.fixture
def stand_in_office(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Install the stand-in, and return its folder."""
    folder = tmp_path_factory.mktemp("office") / "program"
    folder.mkdir()
    for name in _LIBRARIES:
        (folder / name).touch()
    (folder / "soffice.py").write_text(_SOFFICE)
    (folder / "soffice").write_text(f'#!/bin/sh\nexec "{sys.executable}" -I -S "{folder}/soffice.py" "$@"\n')
    (folder / "soffice").chmod(0o755)
    monkeypatch.setenv("PATH", str(folder), prepend=os.pathsep)
    use_worker(monkeypatch)
    yield folder
    process.close_idle_processes()


@pytest.fixture
def no_office(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(libreoffice, "find_program", lambda: None)


def flat(body: str) -> bytes:
    return f"<office:document {NAMESPACES}>{body}</office:document>".encode()


def office_file(**results: bytes) -> bytes:
    """Return a file that the stand-in converts to these contents, by ending."""
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        for ending, content in results.items():
            archive.writestr(ending, content)
    return file.getvalue()


def text_file(text: str, *, body: str = "", script: str = "") -> bytes:
    return office_file(fodt=flat(body), docx=make_docx(docx_paragraph(text)), script=script.encode())
