"""The sandboxes expose what the running Python needs, wherever it came from, and none of the user's files beside it."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from swarm.sandbox import levels, places
from swarm.sandbox.shared_libraries import find_libraries
from tests.needs import NEEDS_LANDLOCK, NEEDS_USER_NAMESPACES, needs_program
from tests.paths import ROOT

NEEDS_COMPILER = needs_program("gcc", package="gcc")
REAL_PYTHON = Path(sys.executable).resolve()
MINOR = f"python3.{sys.version_info.minor}"
SUPERVISOR = f"""
import functools, os, socket, subprocess, sys, types
from pathlib import Path

# These environments lack the libraries that `import swarm` needs.
sys.modules["swarm"] = types.ModuleType("swarm")
sys.modules["swarm"].__path__ = [{str(ROOT / "swarm")!r}]
from swarm.sandbox import landlock, places
from swarm.sandbox.start import Scratch, start_sandboxed

sys.base_prefix = sys.base_exec_prefix = os.path.realpath(sys.base_prefix)  # as uv's Pythons report it
command = [sys.executable, "-c", sys.argv[1]]

ruleset = landlock.make_ruleset(landlock.AccessRules(run=places.python_paths(), read=places.system_settings()))
subprocess.run(command, preexec_fn=functools.partial(landlock.restrict_self, ruleset), check=True)

ours, theirs = socket.socketpair()
trainer = start_sandboxed(
    command, control_fd=theirs.fileno(), shared_fd=-1, programs=(), data=(), scratch=Scratch(Path("state")),
    output=1, errors=2, required={levels.NETWORK_NAMESPACE!r},
)
sys.exit(trainer.wait())
"""
"""Runs some code first under a node's rules for Python, and then in a trainer's sandbox."""
DENIES = """
for path in {paths!r}:
    try:
        open(path).close()
    except (FileNotFoundError, PermissionError):
        continue
    raise SystemExit(f"{{path}} is exposed")
"""


def run_in_both_sandboxes(environment: Path, code: str = "", private: Sequence[Path] = (), **variables: object) -> None:
    """Check that the environment's Python runs `code` in the sandboxes, and cannot read the `private` files."""
    for path in private:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("a diagnosis")
    code += DENIES.format(paths=list(map(str, private)))
    settings = os.environ | {"PYTHONPATH": ""} | {name: str(value) for name, value in variables.items()}

    command = [environment / "bin/python", "-c", SUPERVISOR, code]
    done = subprocess.run(command, cwd=environment.parent, env=settings, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr


def make_environment(folder: Path, python: Path = REAL_PYTHON) -> Path:
    """Make a virtual environment, and return its folder of packages."""
    subprocess.run([python, "-m", "venv", "--without-pip", folder], check=True)
    return folder / "lib" / MINOR / "site-packages"


def link(path: Path, target: Path | str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)
    return path


def compile_library(path: Path, *dependencies: Path, options: Sequence[str] = ()) -> Path:
    """Write a shared library that finds its dependencies by RPATH."""
    path.parent.mkdir(parents=True, exist_ok=True)
    command = ["gcc", "-shared", "-x", "c", os.devnull, "-o", path, "-Wl,--no-as-needed", *options]
    for library in dependencies:
        command += [f"-L{library.parent}", f"-l:{library.name}", f"-Wl,-rpath,{library.parent}"]
    subprocess.run(command, check=True)
    return path


def install_package(folder: Path, name: str) -> list[Path]:
    """Write a package as an installer does, and return its files."""
    names = [f"{name}/__init__.py", f"{name}-1.dist-info/METADATA", f"{name}-1.dist-info/RECORD"]
    files = [folder / path for path in names]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    files[-1].write_text("".join(f"{path},,\n" for path in names))
    return files


@NEEDS_LANDLOCK
@NEEDS_USER_NAMESPACES
class TestInTheSandboxes:
    def test_python_is_reached_through_links_outside_its_prefix(self, tmp_path: Path) -> None:
        """uv links a folder that is named after the minor version, and a program in ~/.local/bin."""
        link(tmp_path / "pythons/3.x", REAL_PYTHON.parents[1])
        link(tmp_path / "disk/bin/python3", f"../../pythons/3.x/bin/{REAL_PYTHON.name}")
        link(tmp_path / "home/.local", tmp_path / "disk")
        make_environment(tmp_path / "env", tmp_path / "home/.local/bin/python3")

        private = [tmp_path / folder / "notes.txt" for folder in ("pythons", "disk", "disk/bin", "home")]
        run_in_both_sandboxes(tmp_path / "env", private=private)

    @NEEDS_COMPILER
    def test_libraries_are_found_by_rpath_but_not_the_files_beside_them(self, tmp_path: Path) -> None:
        packages = make_environment(tmp_path / "env")
        versioned = compile_library(tmp_path / "store/zlib/lib/libdeep.so.1.3")
        deep = link(tmp_path / "view/lib/libdeep.so.1", versioned)
        direct = compile_library(tmp_path / "home/libdirect.so", deep)
        module = compile_library(packages / "solver/_core.so", direct)

        private = [tmp_path / "home/notes.txt", tmp_path / "home/library.so.txt", tmp_path / "store/zlib/lib/notes.txt"]
        run_in_both_sandboxes(tmp_path / "env", f"import ctypes; ctypes.CDLL({str(module)!r})", private)

    def test_packages_may_be_links_into_a_store(self, tmp_path: Path) -> None:
        packages = make_environment(tmp_path / "env")
        nix = tmp_path / "store/a/lib/site-packages"
        install_package(nix, "by_folder")
        for folder in nix.iterdir():
            link(packages / folder.name, folder)
        cache = tmp_path / "cache/archive"
        for file in install_package(cache, "by_file"):
            link(packages / file.relative_to(cache), file)

        code = "import by_folder, by_file; assert by_file.__file__"
        run_in_both_sandboxes(tmp_path / "env", code, [tmp_path / "store/notes.txt", tmp_path / "cache/notes.txt"])

    def test_pythonpath_exposes_a_folder_of_packages_but_no_project(self, tmp_path: Path) -> None:
        make_environment(tmp_path / "env")
        install_package(tmp_path / "target", "solver")
        install_package(tmp_path / "project", "other")

        folders = f"{tmp_path}/target:{tmp_path}/project:{tmp_path}"
        private = [tmp_path / "project/text/notes.txt", tmp_path / "notes.txt"]
        run_in_both_sandboxes(tmp_path / "env", "import solver", private, PYTHONPATH=folders)

    @pytest.mark.parametrize("prefix", ["home", "home/.local"])
    def test_a_prefix_in_the_home_folder_exposes_only_its_software(self, tmp_path: Path, prefix: str) -> None:
        install_package(make_environment(tmp_path / prefix), "solver")

        private = [tmp_path / prefix / "share/notes.txt"]
        run_in_both_sandboxes(tmp_path / prefix, "import solver", private, HOME=tmp_path / "home")


@NEEDS_COMPILER
@pytest.mark.parametrize("tag", ["--enable-new-dtags", "--disable-new-dtags"], ids=["RUNPATH", "RPATH"])
def test_the_interpreters_own_libraries_are_exposed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tag: str) -> None:
    library = compile_library(tmp_path / "zlib/lib/libz.so.1")
    python = compile_library(tmp_path / "python/bin/python", options=[f"-Wl,{tag},-rpath,$ORIGIN/../../zlib/lib"])
    monkeypatch.setattr(sys, "executable", str(python))

    assert str(library) in places.python_paths()


@NEEDS_COMPILER
def test_a_relative_rpath_does_not_search_the_working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(compile_library(tmp_path / "work/libz.so").parent)
    program = compile_library(tmp_path / "program", options=["-Wl,-rpath,.:"])

    assert find_libraries([program], places.SYSTEM) == []


@NEEDS_COMPILER
def test_damaged_libraries_pipes_and_circles_are_harmless(tmp_path: Path) -> None:
    whole = compile_library(tmp_path / "libwhole.so", options=["-Wl,-rpath,$ORIGIN:/missing"])
    (tmp_path / "libshort.so").write_bytes(whole.read_bytes()[:100])
    (tmp_path / "libnoise.so").write_bytes(whole.read_bytes()[:16] + b"\xff" * 1000)
    os.mkfifo(tmp_path / "libpipe.so")
    link(tmp_path / "libcircle.so", "libcircle.so")

    found = find_libraries([whole], places.SYSTEM)

    assert [path.name for path in found] == ["libnoise.so", "libshort.so", "libwhole.so"]
