"""Installation: declared Python versions and lower bounds are the tested ones."""

import ast
import os
import re
import subprocess
import tomllib
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version
from typer.testing import CliRunner

from peers.cli.app import app
from peers.machine.torch_builds import OLDEST_TORCH, TORCH
from swarm.platform.memory import make_shared_fd
from swarm.version import RELEASE, running_version, source_version
from tests.long import LONG
from tests.paths import ROOT
from tests.source_files import SHIPPED, name_of, syntax_nodes

SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text())
PINS = {
    canonicalize_name(name): Version(version)
    for name, version in re.findall(r"^([\w.-]+)==([\w.]+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
}
PINS["torch"] = Version(OLDEST_TORCH)  # constraints.txt leaves it out, because the version depends on the card
USED_INTERNALS = (
    "torch",
    "transformers",
    "peft",
    "trl",
    "bitsandbytes",
    "huggingface-hub",
    "datasets",
    "opacus",
    "lm-eval",
    "hivemind",
    "typer",
    "wakepy",
)
"""The libraries of which Tapestry uses more than the public API."""


def test_every_lower_bound_is_the_version_that_the_tests_run_with() -> None:
    project = SETTINGS["project"]
    lines = [*SETTINGS["build-system"]["requires"], *project["dependencies"]]
    for extra, extra_lines in project["optional-dependencies"].items():
        if extra != "dev":
            lines += extra_lines

    for requirement in map(Requirement, lines):
        lower_bounds = [Version(bound.version) for bound in requirement.specifier if bound.operator in (">=", "==")]
        pinned = PINS[canonicalize_name(requirement.name)]
        assert lower_bounds == [pinned], f"{requirement}: write the version of constraints.txt"


def test_libraries_whose_internals_we_use_are_bounded_to_the_tested_releases() -> None:
    """Installers ignore constraints.txt, so nothing else keeps an untested minor release from users."""
    project = SETTINGS["project"]
    lines = [*project["dependencies"], *chain.from_iterable(project["optional-dependencies"].values())]
    allowed = {canonicalize_name(needed.name): needed.specifier for needed in map(Requirement, lines)}
    for name in USED_INTERNALS:
        tested = {PINS[name].minor}
        if name == "torch":
            tested.update(range(PINS[name].minor, Version(TORCH).minor + 1))
        major = PINS[name].major
        # A high patch number finds a minor release also where the lower bound lies within it.
        releases = [PINS[name], *(Version(f"{major}.{minor}.999") for minor in range(100))]
        assert {release.minor for release in allowed[name].filter(releases)} == tested, name
        assert Version(f"{major + 1}.0") not in allowed[name], name


@pytest.mark.parametrize(
    ("name", "version"),
    [
        ("deploy/container/Containerfile", TORCH),
        ("tests/lab/cuda/requirements.txt", TORCH),
        ("tests/oldest_torch.txt", OLDEST_TORCH),
    ],
)
def test_files_name_the_version_of_torch_that_the_code_names(name: str, version: str) -> None:
    assert set(re.findall(r"torch==([\d.]+)", (ROOT / name).read_text())) == {version}


def test_make_and_pip_take_the_same_pythons() -> None:
    requires_python = SETTINGS["project"]["requires-python"]
    oldest, too_new = map(int, re.fullmatch(r">=3\.(\d+),<3\.(\d+)", requires_python).groups())

    makefile = (ROOT / "Makefile").read_text()
    assert f"(3, {oldest}) <= sys.version_info < (3, {too_new})" in makefile
    assert f"Tapestry needs Python 3.{oldest} or 3.{too_new - 1}:" in makefile
    assert (ROOT / ".python-version").read_text() == f"3.{oldest}\n"


def test_shared_memory_works_without_os_memfd_create(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with open(make_shared_fd(), "rb") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:")
        assert not os.get_inheritable(file.fileno())


def shadowed_names(class_node: ast.ClassDef) -> set[str]:
    """Return the names in a class's annotations that the class binds afterwards.

    Python 3.14 evaluates annotations late, so such a name would there mean the class's own attribute.
    """
    annotated: set[str] = set()
    shadowed: set[str] = set()
    for statement in class_node.body:
        match statement:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                annotations = [node.annotation for node in ast.walk(statement.args) if isinstance(node, ast.arg)]
                annotations.append(statement.returns)
                bound = {name}
            case ast.AnnAssign(target=ast.Name(id=name)):
                annotations = [statement.annotation]
                bound = {name}
            case ast.Assign(targets=targets):
                annotations = []
                bound = {target.id for target in targets if isinstance(target, ast.Name)}
            case _:
                continue

        for annotation in filter(None, annotations):
            annotated.update(node.id for node in ast.walk(annotation) if isinstance(node, ast.Name))
        shadowed |= annotated & bound
    return shadowed


def test_method_named_like_a_module_in_its_annotation_counts_as_shadowing() -> None:
    (class_node,) = ast.parse("class A:\n  def events(self) -> list[events.Event]: ...").body

    assert shadowed_names(class_node) == {"events"}


@LONG
def test_annotations_mean_the_same_on_every_python() -> None:
    for path in SHIPPED:
        module = syntax_nodes(path)[0]
        for node in module.body:
            if isinstance(node, ast.ClassDef):
                assert shadowed_names(node) == set(), f"{name_of(path)}: {node.name}"


def test_every_commit_has_a_later_version_also_in_a_shallow_clone(tmp_path: Path) -> None:
    def git(*arguments: str, at_s: int = 0) -> None:
        command = ("git", "-c", "user.name=a", "-c", "user.email=a@example.org", *arguments)
        subprocess.run(command, cwd=tmp_path, env=os.environ | {"GIT_COMMITTER_DATE": f"@{at_s} +0000"}, check=True)

    git("init")
    without_commits = source_version(tmp_path)
    git("commit", "--allow-empty", "-m", "first", at_s=1_800_000_000)
    first = source_version(tmp_path)
    git("commit", "--allow-empty", "-m", "one second later", at_s=1_800_000_001)
    second = source_version(tmp_path)

    assert Version(RELEASE) == Version(without_commits) < Version(first) < Version(second)

    git("clone", "--depth=1", f"file://{tmp_path}", "shallow")
    assert source_version(tmp_path / "shallow") == second

    # A copy without git has the release's version, unless it is a source distribution, which states its own.
    copy = tmp_path / "copy"
    copy.mkdir()
    assert source_version(copy) == RELEASE
    (copy / "PKG-INFO").write_text(f"Name: a\nVersion: {first}\n")
    assert source_version(copy) == first


def test_the_command_prints_its_version() -> None:
    assert CliRunner().invoke(app, ["--version"]).stdout == f"tapestry {running_version()}\n"
