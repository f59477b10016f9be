"""Tests of what happens only on Windows. Python's own `open` holds a file in the way that a virus scanner does."""

import sysconfig
import threading
import venv
from collections.abc import Callable
from pathlib import Path
from subprocess import PIPE

import pytest
import win32security

from swarm.errors import IdentityError, StateError
from swarm.identity.key import Identity
from swarm.platform.files import remove_file, remove_tree
from swarm.platform.processes import TERMINATED_CODE, start_child
from swarm.platform.program import Program
from swarm.platform.windows import errors
from swarm.storage.disk import replace_file
from tests.unit.platform.child import command


@pytest.fixture
def path(tmp_path: Path) -> Path:
    file = tmp_path / "Łódź 日本" / "acceptor"
    file.parent.mkdir()
    file.write_bytes(b"old")
    return file


@pytest.fixture
def short_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(errors, "HELD_LIMIT_S", 0.1)


def hold_briefly(path: Path) -> None:
    threading.Timer(0.3, path.open("rb").close).start()


def remove_its_folder(path: Path) -> None:
    remove_tree(path.parent)


def test_replacing_waits_for_a_scanner(path: Path) -> None:
    hold_briefly(path)
    replace_file(path, [b"new"])

    assert path.read_bytes() == b"new"


@pytest.mark.parametrize("remove", [remove_file, remove_its_folder])
def test_removing_waits_for_a_scanner(path: Path, remove: Callable[[Path], None]) -> None:
    hold_briefly(path)
    remove(path)

    assert not path.exists()


@pytest.mark.usefixtures("short_limit")
def test_a_failed_replacement_names_the_remedy_and_loses_nothing(path: Path) -> None:
    with path.open("rb"), pytest.raises(StateError, match=r"cannot write .*acceptor: .*exclude .* virus scanner"):
        replace_file(path, [b"new"])

    assert path.read_bytes() == b"old"
    assert list(path.parent.iterdir()) == [path]


@pytest.mark.usefixtures("short_limit")
@pytest.mark.parametrize("remove", [remove_file, remove_its_folder])
def test_a_failed_removal_names_the_remedy(path: Path, remove: Callable[[Path], None]) -> None:
    with path.open("rb"), pytest.raises(PermissionError, match="virus scanner"):
        remove(path)


@pytest.mark.usefixtures("short_limit")
def test_ignoring_errors_removes_all_but_the_held_file(path: Path) -> None:
    path.with_name("later").touch()
    with path.open("rb"):
        remove_tree(path.parent, ignore_errors=True)

    assert list(path.parent.iterdir()) == [path]


def test_a_key_that_everyone_can_read_is_refused(tmp_path: Path) -> None:
    key = tmp_path / "key"
    Identity.load_or_make(key)
    for_everyone = win32security.ConvertStringSecurityDescriptorToSecurityDescriptor("D:(A;;FA;;;WD)", 1)
    win32security.SetFileSecurity(str(key), win32security.DACL_SECURITY_INFORMATION, for_everyone)

    with pytest.raises(IdentityError, match=r"others can read .*icacls"):
        Identity.load(key)


def test_a_request_to_stop_passes_the_launcher_of_a_virtual_environment(tmp_path: Path) -> None:
    venv.create(tmp_path)
    use_our_packages = f"import site; site.addsitedir({sysconfig.get_path('purelib')!a})"
    (tmp_path / "Lib/site-packages/outer.pth").write_text(use_our_packages, encoding="ascii")
    _, *arguments = command("idle")
    with start_child(Program([str(tmp_path / "Scripts/python.exe"), *arguments], stdin=PIPE)) as child:
        child.terminate()

        assert child.wait(60) == TERMINATED_CODE
