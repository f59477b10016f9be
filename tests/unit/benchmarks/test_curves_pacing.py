"""Simulated training in which rounds overlap inner steps, compared with training that waits for each round."""

from pathlib import Path

from msgspec.structs import replace

from benchmarks.curves.report import Curve, compare_with_baseline
from benchmarks.curves.setup import PACINGS, Setup
from benchmarks.curves.training import Texts, train_paced
from tests.long import LONG

TINY = Setup(languages=("de", "fr"), hidden_size=8, layers=1, heads=1, intermediate_size=8, batch_size=1)


@LONG
def test_pacings_are_repeatable_and_compared_with_the_better_waiting_one(tmp_path: Path) -> None:
    for name in TINY.languages:
        (tmp_path / name).write_text(f"{name} is one of the languages that a peer may have.\n" * 40)
    texts = Texts(tuple(tmp_path / name for name in TINY.languages), (b"de is one of them. " * 8,) * 2)
    losses = {way.name: train_paced(TINY, texts, way, seed=1, phases=2) for way in PACINGS}
    curves = [Curve(variant=name, seed=1, points=((2, loss),), cpu_s=0.0) for name, loss in losses.items()]
    found = {one.name: one for one in compare_with_baseline(PACINGS, curves, 2)}
    assert list(found) == [way.name for way in PACINGS]
    assert min(found["waiting"].change_percent, found[PACINGS[1].name].change_percent) == 0
    assert len({one.bits_per_byte for one in found.values()}) == len(PACINGS)
    assert train_paced(TINY, texts, PACINGS[-1], seed=1, phases=2) == found["beside, 4 parts"].bits_per_byte


@LONG
def test_fragments_hardly_change_the_loss_of_a_single_waiting_peer(tmp_path: Path) -> None:
    """The mean of one peer is its own update, so the base equals its weights but for the last steps."""
    (tmp_path / "de").write_text("A peer alone learns as ever.\n" * 60)
    texts = Texts((tmp_path / "de",), (b"A peer alone. " * 8,))
    whole = PACINGS[1]
    alone = replace(TINY, inner_lr=1e-3)
    once = train_paced(alone, texts, whole, seed=1, phases=3)
    parts = train_paced(alone, texts, replace(whole, name="parts", fragments=4), seed=1, phases=3)
    assert abs(once / parts - 1) < 0.02
