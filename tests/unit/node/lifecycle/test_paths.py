"""State and cache stay where earlier releases have put them."""

from pathlib import Path

import pytest

from peers.demo.text.corpus import default_cache
from swarm.node.lifecycle.paths import default_state


@pytest.mark.parametrize("system", ["linux", "darwin"])
@pytest.mark.parametrize(
    ("xdg", "state", "cache"),
    [
        (None, "/ada/.local/state", "/ada/.cache"),
        ("", "/ada/.local/state", "/ada/.cache"),
        ("near", "near", "/ada/.cache"),
        ("/far", "/far", "/far"),
    ],
)
def test_default_state_and_cache_folders_are_unchanged(
    system: str, xdg: str | None, state: str, cache: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.platform", system)
    monkeypatch.setenv("HOME", "/ada")
    for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
        if xdg is not None:
            monkeypatch.setenv(name, xdg)
    assert (default_state(), default_cache()) == (Path(state, "tapestry/default"), Path(cache, "tapestry"))
