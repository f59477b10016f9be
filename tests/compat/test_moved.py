"""Tests that the module names of earlier releases still lead to today's modules, through `swarm.moved`."""

import importlib
import subprocess
import sys
from importlib.util import find_spec

import pytest

from peers.data.shards import manifest
from swarm.moved import MOVED
from swarm.versioning import serialization
from tests.long import LONG


@pytest.mark.parametrize("old_name", MOVED)
def test_every_old_name_is_found(old_name: str) -> None:
    new_name = MOVED[old_name]

    assert find_spec(old_name).origin == find_spec(new_name).origin


def test_a_module_of_a_moved_package_is_loaded_once() -> None:
    by_old_name = importlib.import_module("peers.shards.manifest")

    assert by_old_name is manifest
    assert manifest.__spec__.name == "peers.data.shards.manifest"


def test_an_old_name_may_be_a_programs_first_import() -> None:
    program = "from peers import needs as old; from peers.machine import needs as new; print(old is new)"

    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "True\n"


@LONG
def test_an_old_name_runs_as_a_program() -> None:
    old_name = "tests.chaos.schedules"

    assert "--seed" in subprocess.check_output([sys.executable, "-m", old_name, "--help"], text=True)


def test_a_stored_type_keeps_its_release_when_its_module_moves() -> None:
    """`Corpus` was released in another module. If it were not recognised, it would count as new in this release."""
    assert serialization.release_of(manifest.Corpus) != serialization.CURRENT_RELEASE
