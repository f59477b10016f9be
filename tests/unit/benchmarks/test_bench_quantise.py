"""`tapestry bench quantise` compares the speed, size and error of our codecs with those of other libraries."""

import json
import subprocess
import sys

import numpy as np
import pytest
from typer.testing import CliRunner

from benchmarks.cli import app
from benchmarks.quantise import contestants
from benchmarks.quantise import measure as quantise
from benchmarks.quantise.contestants import OurCodec
from swarm.vector.grid import Vector
from tests.long import LAB
from tests.unit.benchmarks.tables import render

OUR_CODECS = ["float32", "bfloat16", "int8", "int4", "int3", "int2"]
COMPETITORS = ["hivemind uniform", "hivemind quantile", "hivemind blockwise", "bitsandbytes"]


class HalvingCodec:
    """A codec with known figures: it loses half of every value, and takes eight bytes for it."""

    def quantise(self, values_N: Vector) -> Vector:
        return values_N / np.float32(2)

    def dequantise(self, encoded: Vector, elements: int) -> Vector:
        assert encoded.size == elements
        return encoded

    def encoded_bytes(self, encoded: Vector) -> int:
        return 8 * encoded.size


def load_missing_library() -> HalvingCodec:
    raise ImportError("No module named 'imaginary'\nand more")


@pytest.fixture(scope="module")
def document() -> quantise.Document:
    codecs = {"halver": HalvingCodec, "missing": load_missing_library, "int8": lambda: OurCodec("int8", 128)}
    return quantise.run(2, lambda line: None, codecs, repetitions=3)


def test_figures_follow_from_the_codec(document: quantise.Document) -> None:
    halver, int8 = document.results

    assert halver.codec == "halver"
    assert halver.bytes_per_element == 8
    assert halver.rms_error == pytest.approx(0.5, rel=1e-4)
    assert int8.bytes_per_element == pytest.approx(1 + 2 / 128, rel=1e-4)  # each block has a scale of two bytes
    assert 0.006 < int8.rms_error < 0.007
    for result in document.results:
        for speed in ("quantise_gb_s", "dequantise_gb_s"):
            slowest, fastest = result.spread[speed]
            assert 0 < slowest <= getattr(result, speed) <= fastest


def test_a_missing_competitor_is_named_with_its_cause() -> None:
    progress: list[str] = []

    document = quantise.run(1, progress.append, {"missing": load_missing_library}, repetitions=1)

    assert document.results == ()
    (absent,) = document.absent
    assert (absent.codec, absent.cause) == ("missing", "ImportError: No module named 'imaginary'")
    assert any("missing is absent" in line for line in progress)
    assert "missing is absent: ImportError" in render(quantise.table(document), width=80)


def test_the_table_fits_a_terminal(document: quantise.Document) -> None:
    table = render(quantise.table(document), width=80)

    assert "halver" in table
    assert "50.00" in table, "that is its error in per cent"
    assert "GB/s are of float32 input" in table
    assert all(len(line) <= 80 for line in table.splitlines())


def test_our_codecs_and_all_competitors_take_part() -> None:
    assert list(contestants.entries()) == OUR_CODECS + COMPETITORS


def test_json_has_the_documented_fields(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quantise, "entries", lambda: {name: contestants.entries()[name] for name in OUR_CODECS})

    outcome = CliRunner().invoke(app, ["quantise", "--mb", "1", "--json"])

    assert outcome.exit_code == 0, outcome.output
    assert "repetition 1 of 7" in outcome.stderr
    parsed = json.loads(outcome.stdout)
    assert {"machine", "results", "absent"} <= parsed.keys()
    fields = {"codec", "quantise_gb_s", "dequantise_gb_s", "rms_error", "bytes_per_element", "spread"}
    assert all(fields <= result.keys() for result in parsed["results"])
    assert [result["codec"] for result in parsed["results"]] == OUR_CODECS


@LAB
def test_all_competitors_run() -> None:
    # This needs a process of its own, because the libraries warn and read the number of threads when they are imported.
    command = [sys.executable, "-c", "from peers.cli import main; main()", "bench", "quantise", "--mb", "1", "--json"]

    process = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)

    assert process.returncode == 0, process.stderr
    parsed = json.loads(process.stdout)
    assert parsed["absent"] == [], "every one of them is a pinned dependency"
    competitors = parsed["results"][len(OUR_CODECS) :]
    assert len(competitors) == len(COMPETITORS)
    for result in competitors:  # all of them use eight bits
        assert 0.005 < result["rms_error"] < 0.05
        assert 1 <= result["bytes_per_element"] < 1.1
