"""Fixtures that run a test once for each release. All but the newest release are LONG.

So are the tests that compare or export weights, because those import torch.
"""

import shutil
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from tests.compat.released.stored import PEERS, PUBLISHED, WITNESS, StoredRelease, unpack
from tests.compat.released.stored_runs import StoredRun
from tests.long import long_after


@pytest.fixture(scope="session")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """A function that unpacks a release's files, and does so only once.

    Pytest keeps only one instance of a parametrised fixture, so `stored` alone would unpack them again and again.
    """
    return cache(lambda release: unpack(release, tmp_path_factory.mktemp(release)))


@pytest.fixture(scope="session")
def unpacked_run(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], StoredRun]:
    """The same for a stored run. A test that starts its peers must unpack a copy of its own."""
    return cache(lambda name: StoredRun.unpack(name, tmp_path_factory.mktemp(name)))


@pytest.fixture(scope="session", params=long_after(1, reversed(PUBLISHED)))
def stored(request: pytest.FixtureRequest, unpacked: Callable[[str], Path]) -> StoredRelease:
    """A release's files, which tests must not change. `stored.py` lists them."""
    return StoredRelease(unpacked(request.param))


@pytest.fixture(params=[*PEERS, WITNESS])
def state(request: pytest.FixtureRequest, stored: StoredRelease) -> Path:
    """One of a release's state folders, which tests must not change."""
    return stored.folder / request.param


@pytest.fixture(params=PEERS)
def peer(request: pytest.FixtureRequest, stored: StoredRelease) -> Path:
    """Like `state`, but only for peers that train."""
    return stored.folder / request.param


@pytest.fixture
def state_copy(state: Path, tmp_path: Path) -> Path:
    """A copy of `state` under the same name, for a test that writes."""
    return shutil.copytree(state, tmp_path / state.name)


@pytest.fixture
def peer_copy(peer: Path, tmp_path: Path) -> Path:
    """A copy of `peer` under the same name, for a test that writes."""
    return shutil.copytree(peer, tmp_path / peer.name)
