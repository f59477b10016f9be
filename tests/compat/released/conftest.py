"""Every test here runs once for each release: on its unpacked files, or on a copy of one of its state folders."""

import shutil
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from tests.compat.released.stored import PEERS, PUBLISHED, WITNESS, StoredRelease, unpack


@pytest.fixture(scope="session")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """A function that unpacks a release's files, and does so only once.

    Pytest keeps only one instance of a parametrised fixture, so `stored` alone would unpack them again and again.
    """
    return cache(lambda release: unpack(release, tmp_path_factory.mktemp(release)))


@pytest.fixture(scope="session", params=PUBLISHED)
def stored(request: pytest.FixtureRequest, unpacked: Callable[[str], Path]) -> StoredRelease:
    """A release's files, which tests must not change. `stored.py` lists them."""
    return StoredRelease(unpacked(request.param))


@pytest.fixture(params=[*PEERS, WITNESS])
def state(request: pytest.FixtureRequest, stored: StoredRelease, tmp_path: Path) -> Path:
    """A copy of a state folder, under the name that it has in the release."""
    return Path(shutil.copytree(stored.folder / request.param, tmp_path / request.param))


@pytest.fixture(params=PEERS)
def peer(request: pytest.FixtureRequest, stored: StoredRelease, tmp_path: Path) -> Path:
    """Like `state`, but only for peers that train."""
    return Path(shutil.copytree(stored.folder / request.param, tmp_path / request.param))
