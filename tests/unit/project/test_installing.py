"""Installation: declared Python versions and lower bounds are the tested ones, and native Windows is refused."""

import ast
import os
import re
import subprocess
import sys
import tomllib
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version
from typer.testing import CliRunner

from peers.cli.app import app
from peers.machine.torch_builds import TORCH
from swarm.node.lifecycle.spawn import make_shared_fd
from swarm.version import RELEASE, running_version, source_version
from tests.long import LONG
from tests.paths import ROOT

SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text())
PINS = {
    canonicalize_name(name): Version(version)
    for name, version in re.findall(r"^([\w.-]+)==([\w.]+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
}
NEWEST_TORCH = Version((ROOT / "tests/lab/cuda/requirements.txt").read_text().partition("torch==")[2])
"""The release that `make newest` tests."""
USED_INTERNALS = (
    *("torch", "transformers", "peft", "trl", "bitsandbytes", "huggingface-hub"),
    *("datasets", "opacus", "lm-eval", "hivemind", "typer", "wakepy"),
)
AS_WINDOWS = """
import ctypes, runpy, sys
sys.platform, ctypes.CDLL = "win32", None
sys.modules.update(dict.fromkeys(("fcntl", "resource", "termios", "uvloop", "hivemind")))
"""


def test_every_lower_bound_is_the_version_that_the_tests_run_with() -> None:
    project = SETTINGS["project"]
    extras = (line for name, lines in project["optional-dependencies"].items() if name != "dev" for line in lines)
    for needed in map(Requirement, (*SETTINGS["build-system"]["requires"], *project["dependencies"], *extras)):
        lowest = [Version(each.version) for each in needed.specifier if each.operator in (">=", "==")]
        assert lowest == [PINS[canonicalize_name(needed.name)]], f"{needed}: write the version of constraints.txt"


def test_libraries_whose_internals_we_use_are_bounded_to_the_tested_releases() -> None:
    """Installers ignore constraints.txt, so nothing else keeps an untested minor release from users."""
    project = SETTINGS["project"]
    lines = [*project["dependencies"], *chain.from_iterable(project["optional-dependencies"].values())]
    allowed = {canonicalize_name(needed.name): needed.specifier for needed in map(Requirement, lines)}
    for name in USED_INTERNALS:
        tested = {PINS[name].minor}
        if name == "torch":
            tested.add(NEWEST_TORCH.minor)
        major = PINS[name].major
        # A high patch number finds a minor release also where the lower bound lies within it.
        releases = [PINS[name], *(Version(f"{major}.{minor}.999") for minor in range(100))]
        assert {release.minor for release in allowed[name].filter(releases)} == tested, name
        assert Version(f"{major + 1}.0") not in allowed[name], name


def test_all_places_name_one_version_of_torch() -> None:
    assert PINS["torch"] == Version(TORCH)
    for name in ("Makefile", "deploy/container/Containerfile"):
        assert set(re.findall(r"torch==([\d.]+)", (ROOT / name).read_text())) == {TORCH}, name


def test_make_and_pip_take_the_same_pythons() -> None:
    first, beyond = re.fullmatch(r">=3\.(\d+),<3\.(\d+)", SETTINGS["project"]["requires-python"]).groups()
    check = f'(3, {first}) <= sys.version_info < (3, {beyond}) else "Tapestry needs Python 3.{first} to '
    check += f"3.{int(beyond) - 1}:"
    assert check in (ROOT / "Makefile").read_text()


def test_shared_memory_works_without_os_memfd_create(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with open(make_shared_fd(), "rb") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:")
        assert not os.get_inheritable(file.fileno())


@pytest.mark.parametrize(
    ("before", "line"),
    [
        ("", "import swarm"),
        ("", "from peers.cli import main; main()"),
        ("", "runpy.run_module('peers', run_name='__main__')"),
        ("from setuptools import build_meta", "build_meta.get_requires_for_build_wheel()"),  # pip's first question
    ],
)
def test_native_windows_gets_a_one_sentence_error_that_names_wsl(before: str, line: str) -> None:
    program = "\n".join((before, AS_WINDOWS, line))
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert re.fullmatch(r"[^.\n]*WSL2[^.\n]*`wsl --install`[^.\n]*\.\n", done.stderr), done.stderr


def shadowed(kind: ast.ClassDef) -> set[str]:
    """Names in a class's annotations that the class binds afterwards. Python 3.14 evaluates annotations late."""
    used: set[str] = set()
    found: set[str] = set()
    for statement in kind.body:
        match statement:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                hints = [each.annotation for each in ast.walk(statement.args) if isinstance(each, ast.arg)]
                hints = [*hints, statement.returns]
                bound = {name}
            case ast.AnnAssign(target=ast.Name(id=name)):
                hints = [statement.annotation]
                bound = {name}
            case ast.Assign(targets=targets):
                hints = []
                bound = {each.id for each in targets if isinstance(each, ast.Name)}
            case _:
                continue
        used |= {node.id for hint in filter(None, hints) for node in ast.walk(hint) if isinstance(node, ast.Name)}
        found |= used & bound
    return found


@LONG
def test_annotations_mean_the_same_on_every_python() -> None:
    (example,) = ast.parse("class A:\n  def events(self) -> list[events.Event]: ...").body
    assert shadowed(example) == {"events"}
    paths = (path for name in ("swarm", "peers", "bootstrap", "benchmarks") for path in (ROOT / name).rglob("*.py"))
    kinds = [(path, node) for path in paths for node in ast.parse(path.read_bytes()).body if type(node) is ast.ClassDef]
    assert [(path.name, kind.name, names) for path, kind in kinds if (names := shadowed(kind))] == []


def test_every_commit_has_a_later_version_also_in_a_shallow_clone(tmp_path: Path) -> None:
    def git(*words: str, at_s: int = 0) -> None:
        line = ("git", "-c", "user.name=a", "-c", "user.email=a@example.org", *words)
        subprocess.run(line, cwd=tmp_path, env=os.environ | {"GIT_COMMITTER_DATE": f"@{at_s} +0000"}, check=True)

    git("init")
    found = [source_version(tmp_path)]
    for at_s in (1_800_000_000, 1_800_000_001):
        git("commit", "--allow-empty", "-m", "a", at_s=at_s)
        found.append(source_version(tmp_path))
    assert Version(RELEASE) == Version(found[0]) < Version(found[1]) < Version(found[2])
    git("clone", "--depth=1", f"file://{tmp_path}", "shallow")
    assert source_version(tmp_path / "shallow") == found[2]
    (copy := tmp_path / "copy").mkdir()
    assert source_version(copy) == RELEASE
    (copy / "PKG-INFO").write_text(f"Name: a\nVersion: {found[1]}\n")
    assert source_version(copy) == found[1]


def test_the_command_prints_its_version() -> None:
    assert CliRunner().invoke(app, ["--version"]).stdout == f"tapestry {running_version()}\n"
