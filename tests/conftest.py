"""Settings for all tests: hypothesis, isolation from the developer's machine, test order and garbage collection."""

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
from tests.long import IS_THOROUGH, example_count
from tests.no_buses import NO_BUSES
from tests.suites import is_long_file, suite_of

PROCESSES = Path(__file__).with_name("processes")
LONGEST = (
    "test_consortium_life",
    "test_continued",
    "test_resuming",
    "test_runs",
    "test_on_device",
    "test_libraries",
    "test_spec",
    "test_schedules",
)
"""The test files that take longest, and therefore run first."""

# Hypothesis has no deadline, because any example can be slow on a busy machine.
settings.register_profile("tapestry", deadline=None, derandomize=not IS_THOROUGH, max_examples=example_count(100))
settings.load_profile("tapestry")

# A node would try the machine's proxy for every address that does not answer. Tests that need a proxy set their own.
for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
    del os.environ[name]

# Without this, a trainer would run at low priority and starve beside other tests, and would pause on battery power.
os.environ["TAPESTRY_DEDICATED"] = "1"

# Hide D-Bus, or a peer would keep the developer's desktop from sleeping. Tests of that feature start their own bus.
os.environ.update(NO_BUSES)

# Commands that inspect a run cache its commit records. Keep those of the tests out of the user's own cache.
_RECORDS = tempfile.TemporaryDirectory()
os.environ["TAPESTRY_RECORD_CACHE"] = _RECORDS.name
os.environ["TAPESTRY_EXPORT_LOG"] = str(Path(_RECORDS.name, "exports"))  # likewise for the list of exports and builds


@pytest.fixture
def short_folder() -> Iterator[Path]:
    """A temporary folder for sockets, whose paths are limited to 107 bytes. `tmp_path` can be longer than that."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        yield Path(folder)


def pytest_unconfigure() -> None:
    _RECORDS.cleanup()
    if "triton" in sys.modules:
        gc.unfreeze()  # Triton would report its frozen objects as leaks


@pytest.fixture(scope="session", autouse=True)
def commands_built_once() -> Iterator[None]:
    """Cache the command tree. Typer's test runner rebuilds it for every call, which is slower than most commands."""
    with patch("typer.testing._get_command", cache(get_command)):
        yield


@pytest.fixture(scope="module", autouse=True)
def default_ctrl_c() -> None:
    """Undo the handler that a command or a script of an earlier test file has left in this process."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="module", autouse=True)
def survivors_frozen() -> None:
    """Exclude the imports and caches of earlier test files from later garbage collections, to keep those short."""
    gc.collect()
    gc.freeze()


def pytest_configure(config: pytest.Config) -> None:
    """Restore the default signal handlers, and fix the hash seed.

    A shell's background jobs ignore Ctrl+C and hang-ups, and every process that a test starts would inherit that.
    The fixed seed makes failures in virtual time reproducible, even when pytest is started by hand.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if sys.platform != "win32":
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
    capture = config.pluginmanager.get_plugin("capturemanager")
    hold_hash_seed(before=capture.stop_global_capturing if capture is not None else lambda: None)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=("quick", "long"), help="only the tests of `make test` or `make test-long`")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.getoption("suite") == "quick" and collection_path.is_file() and is_long_file(collection_path):
        return True
    return None  # pytest's own rules decide


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep only the chosen suite, and put the slow files first, so that no core idles at the end."""
    suite = config.getoption("suite")
    if suite:
        config.hook.pytest_deselected(items=[item for item in items if suite_of(item) != suite])
        items[:] = [item for item in items if suite_of(item) == suite]
    items.sort(key=lambda item: (item.path.stem not in LONGEST, item.path.parent != PROCESSES))


def pytest_collectstart() -> None:
    gc.disable()  # Collecting tests mostly imports modules, which leaves little garbage.


def pytest_collection_finish() -> None:
    """Freeze the million or so objects that imports have created, so that garbage collections skip them."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000)  # simulated swarms and parsers make many small objects
    gc.enable()
