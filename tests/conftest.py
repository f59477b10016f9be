"""Settings of every test: hypothesis reports faults, but not examples that take long on a busy machine."""

import gc
import os
import signal
import sys
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import settings
from typer.main import get_command

from tests.hash_seed import hold_hash_seed
from tests.long import IS_THOROUGH, LONG, example_count
from tests.no_buses import NO_BUSES

PROCESSES = Path(__file__).with_name("processes")
LONGEST = ("test_continued", "test_resuming", "test_library", "test_several_ranks", "test_on_device", "test_schedules")

settings.register_profile("tapestry", deadline=None, derandomize=not IS_THOROUGH, max_examples=example_count(100))
settings.load_profile("tapestry")

# A node asks the proxy for every address that does not answer. Tests that want a proxy name their own.
for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
    del os.environ[name]

# Tests share the processors, so a trainer of low priority would starve. On a laptop's battery it would rest.
os.environ["TAPESTRY_DEDICATED"] = "1"

# A peer would inhibit sleep on the developer's own desktop. Tests of that start a bus of their own.
os.environ.update(NO_BUSES)

# Visits of the tests' runs leave nothing in the user's cache.
_RECORDS = tempfile.TemporaryDirectory()
os.environ["TAPESTRY_RECORD_CACHE"] = _RECORDS.name


@pytest.fixture
def short_folder() -> Iterator[Path]:
    """A folder for sockets: the kernel takes 107 bytes as a socket's path, and `tmp_path` may have more."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        yield Path(folder)


def pytest_unconfigure() -> None:
    _RECORDS.cleanup()
    if "triton" in sys.modules:
        gc.unfreeze()  # Triton would report its frozen objects as leaks


@pytest.fixture(scope="session", autouse=True)
def commands_built_once() -> Iterator[None]:
    """Typer's test runner would build all commands for every call, which takes longer than most commands do."""
    with patch("typer.testing._get_command", cache(get_command)):
        yield


@pytest.fixture(scope="module", autouse=True)
def survivors_frozen() -> None:
    """Keeps the imports and caches of earlier files out of later garbage collections."""
    gc.collect()
    gc.freeze()


def pytest_configure(config: pytest.Config) -> None:
    """Fixes the hash seed, so that failures in virtual time repeat themselves, also when pytest is called by hand.

    Restores Ctrl+C and hang-ups: a shell's background jobs ignore them, and so would all processes of the tests.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    capture = config.pluginmanager.get_plugin("capturemanager")
    hold_hash_seed(before=capture.stop_global_capturing if capture is not None else lambda: None)


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Marks all tests of processes as long, but for one swarm, and orders the files."""
    for item in items:
        if item.path.parent == PROCESSES and item.path.stem != "test_swarm":
            item.add_marker(LONG)
    # Long files begin first, so that no core idles at the end.
    items.sort(key=lambda item: (item.path.stem not in LONGEST, item.path.parent != PROCESSES))


def pytest_collectstart() -> None:
    gc.disable()  # imports make no garbage


def pytest_collection_finish() -> None:
    """Freezes the objects that imports have made, so that no garbage collection goes through those million again."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000)  # simulated swarms and parsers make many small objects
    gc.enable()
