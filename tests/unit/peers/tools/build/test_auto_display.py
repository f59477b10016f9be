"""Tests the table in which an automatic build compares its model with the Shared Base."""

import pytest

from peers.tools.build.auto.display import comparison_table
from peers.tools.build.auto.report import Course, Report, TextScores
from peers.tools.build.settings import Settings

BASE_BITS = (20.0, 20.0, 20.0, 20.0)


@pytest.mark.parametrize(
    ("build_bits", "verdict"),
    [
        ((10.0, 11.0, 10.0, 11.0), "better"),
        ((30.0, 31.0, 30.0, 31.0), "worse"),
        ((10.0, 29.0, 10.0, 29.0), "no clear difference"),
    ],
)
def test_verdict_follows_the_interval(build_bits: tuple[float, ...], verdict: str) -> None:
    scores = TextScores(language="de", digest="", sizes_bytes=(10,) * 4, bits={"base": BASE_BITS, "build": build_bits})
    report = Report(settings=Settings(), text_digest="", run_steps=0, build=Course(planned_steps=1), texts=(scores,))

    beside_base, _ = comparison_table(report).columns[-1].cells

    assert str(beside_base).endswith(verdict)
