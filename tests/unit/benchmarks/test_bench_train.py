"""`tapestry bench train` compares the speed of Tapestry's trainer with that of a plain PyTorch loop."""

import json

import pytest
from typer.testing import CliRunner

from benchmarks.cli import app
from peers.demo.settings import PILOT_MODEL
from tests.long import LONG


@LONG
def test_both_loops_are_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.compile", lambda loss, **_: loss)  # compiling would take a minute
    monkeypatch.setattr("benchmarks.train.measure._MATRIX_SIZE", 512)
    monkeypatch.setattr(
        "benchmarks.device.measure.PILOT_MODEL",
        PILOT_MODEL | {"num_hidden_layers": 1, "hidden_size": 32, "intermediate_size": 64},
    )

    outcome = CliRunner().invoke(app, ["train", "--device", "cpu", "--steps", "2", "--pairs", "1", "--json"])

    assert outcome.exit_code == 0, outcome.output
    document = json.loads(outcome.stdout)
    ours, plain = document["results"]
    assert (ours["engine"], plain["engine"]) == ("tapestry", "plain")
    for result in (ours, plain):
        assert result["tokens_per_s"] > 0
        assert 0 < result["mfu"] < 10
        assert 0 <= result["waiting_share"] < 1
    assert document["share_of_plain"] == pytest.approx(ours["tokens_per_s"] / plain["tokens_per_s"])
    assert document["shares_by_cpu"] == [pytest.approx(ours["tokens_per_cpu_s"] / plain["tokens_per_cpu_s"], abs=1e-4)]

    time_shares = document["time"]
    assert sum(time_shares.values()) == pytest.approx(1, abs=0.01)
    assert time_shares["gradients"] > 0

    assert document["commit"]
    assert document["optimizer"] == "muon"
    assert document["steps"] == 2
    assert document["parameters"] > 0
