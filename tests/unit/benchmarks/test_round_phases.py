"""A round's phases add up to the time of its last peer."""

from unittest.mock import Mock

import pytest

from benchmarks.workers.control import Workers
from benchmarks.workers.interface import Plan, RoundFigures, Site


def test_waiting_for_a_slower_peer_is_not_counted_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Workers, "ask", lambda *_: [0.0, 0.0])  # the errors of the two means
    workers = Workers(Plan(sites=(Site(), Site()), codec="int8", elements=8), [Mock(), Mock()], watch=lambda: None)
    early = RoundFigures(form_s=1.0, data_s=2.0, commit_s=7.0, group_size=2)
    late = RoundFigures(form_s=1.0, data_s=7.0, commit_s=1.0, group_size=2)

    phases = workers.check_round(1, [early, late])

    assert phases is not None
    assert phases["round_s"] == 8.0
    assert phases["commit_s"] == 2.0
