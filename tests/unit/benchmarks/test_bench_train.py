"""`tapestry bench train`: both loops make the same steps, and the document has the names that programs read."""

import json

import pytest
from typer.testing import CliRunner

from benchmarks.cli import app
from tests.long import LONG


@LONG
def test_both_loops_are_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.compile", lambda loss, **_: loss)  # which takes a minute
    result = CliRunner().invoke(app, ["train", "--device", "cpu", "--steps", "2", "--pairs", "1", "--json"])
    assert result.exit_code == 0, result.output
    document = json.loads(result.stdout)
    assert [each["engine"] for each in document["results"]] == ["tapestry", "plain"]
    for each in document["results"]:
        assert each["tokens_per_s"] > 0
        assert 0 < each["mfu"] < 10
        assert 0 <= each["waiting_share"] < 1
    assert sum(document["time"].values()) == pytest.approx(1, abs=0.01)
    assert document["time"]["gradients"] > 0
    ours, plain = (each["tokens_per_s"] for each in document["results"])
    assert document["share_of_plain"] == pytest.approx(ours / plain)
    ours, plain = (each["tokens_per_cpu_s"] for each in document["results"])
    assert document["shares_by_cpu"] == [pytest.approx(ours / plain, abs=1e-4)]
    assert document["commit"]
    assert document["optimizer"] == "muon"
    assert document["steps"] == 2
    assert document["parameters"] > 0
