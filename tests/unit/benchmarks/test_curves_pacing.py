"""`tapestry bench curves` also compares *pacings*: trainers that wait for each round, and ones that train on meanwhile.

The first two of `PACINGS` wait, and the better of them is the baseline.
"""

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
    held_out = b"de is one of them. " * 8
    texts = Texts((tmp_path / "de", tmp_path / "fr"), (held_out, held_out))

    losses = {pacing.name: train_paced(TINY, texts, pacing, seed=1, phases=2) for pacing in PACINGS}
    curves = [Curve(variant=name, seed=1, points=((2, loss),), cpu_s=0.0) for name, loss in losses.items()]
    results = compare_with_baseline(PACINGS, curves, 2)

    assert [result.name for result in results] == [pacing.name for pacing in PACINGS]
    assert min(result.change_percent for result in results[:2]) == 0
    assert len({result.bits_per_byte for result in results}) == len(PACINGS)
    assert train_paced(TINY, texts, PACINGS[-1], seed=1, phases=2) == results[-1].bits_per_byte


@LONG
def test_fragments_hardly_change_the_loss_of_a_single_waiting_peer(tmp_path: Path) -> None:
    """The mean of one peer is its own update, so the base equals its weights but for the last steps."""
    (tmp_path / "de").write_text("A peer alone learns as ever.\n" * 60)
    texts = Texts((tmp_path / "de",), (b"A peer alone. " * 8,))
    setup = replace(TINY, inner_lr=1e-3)
    waiting = PACINGS[1]

    loss_whole = train_paced(setup, texts, waiting, seed=1, phases=3)
    loss_in_fragments = train_paced(setup, texts, replace(waiting, name="parts", fragments=4), seed=1, phases=3)

    assert abs(loss_whole / loss_in_fragments - 1) < 0.02
