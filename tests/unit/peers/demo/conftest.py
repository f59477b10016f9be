"""Fixtures for the tests of the demo's report."""

import pytest

from peers.demo import plots
from tests.unit.peers.demo.sample_result import PLOTS


@pytest.fixture
def blank_plots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the drawing, which takes seconds, in a test that reads only the page's text."""
    monkeypatch.setattr(plots, "draw", lambda result, theme: dict.fromkeys(PLOTS, b"an image"))
