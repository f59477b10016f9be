"""State and cache stay where earlier releases have put them."""

from pathlib import Path

import pytest

from peers.demo.text.corpus import default_cache
from swarm.node.lifecycle.paths import default_state


@pytest.mark.parametrize("system", ["linux", "darwin"])
@pytest.mark.parametrize(
    ("xdg_folder", "state_parent", "cache_parent"),
    [
        pytest.param(None, "/ada/.local/state", "/ada/.cache", id="unset"),
        pytest.param("", "/ada/.local/state", "/ada/.cache", id="empty"),
        pytest.param("relative", "relative", "/ada/.cache", id="only the cache ignores a relative path"),
        pytest.param("/absolute", "/absolute", "/absolute", id="absolute"),
    ],
)
def test_default_state_and_cache_folders_are_unchanged(
    system: str, xdg_folder: str | None, state_parent: str, cache_parent: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.platform", system)
    monkeypatch.setenv("HOME", "/ada")
    for variable in ("XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.delenv(variable, raising=False)
        if xdg_folder is not None:
            monkeypatch.setenv(variable, xdg_folder)

    assert default_state() == Path(state_parent, "tapestry/default")
    assert default_cache() == Path(cache_parent, "tapestry")
