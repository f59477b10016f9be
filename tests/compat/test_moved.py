"""Module names of earlier releases lead to today's modules."""

import importlib
import subprocess
import sys
from importlib.util import find_spec

import pytest

from peers.data.shards import manifest
from swarm.moved import MOVED
from swarm.versioning import serialization
from tests.long import LONG


@pytest.mark.parametrize("old", MOVED)
def test_every_old_name_is_found(old: str) -> None:
    assert find_spec(old).origin == find_spec(MOVED[old]).origin


def test_a_module_of_a_moved_package_is_loaded_once() -> None:
    assert importlib.import_module("peers.shards.manifest") is manifest
    assert manifest.__spec__.name == "peers.data.shards.manifest"


def test_an_old_name_may_be_a_programs_first_import() -> None:
    code = "from peers import needs; from peers.machine import needs as new; print(needs is new)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "True\n"


@LONG
def test_an_old_name_runs_as_a_program() -> None:
    assert "--seed" in subprocess.check_output([sys.executable, "-m", "tests.chaos.schedules", "--help"], text=True)


def test_a_stored_type_keeps_its_release_when_its_module_moves() -> None:
    assert serialization.release_of(manifest.Corpus) != serialization.CURRENT_RELEASE
