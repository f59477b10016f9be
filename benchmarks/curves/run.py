"""`tapestry bench curves`: trains small models under different charters, and compares their held-out loss.

Each training takes one processor. Trainings with the same seed are compared in pairs. The text is real, and so is the
arithmetic of a round. There is no network, since its speed does not change the loss.
"""

import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

import msgspec

from benchmarks.curves import pacing, plot, report
from benchmarks.curves.faults import FAULTS, LIGHT, PLAIN, compared
from benchmarks.curves.pacing import PHASE_STEPS, WAYS, Paced, Way
from benchmarks.curves.report import Curve, Document
from benchmarks.curves.setup import CODECS, MILLION, REFERENCE, CodecName, Point, Setup, Variant, variants
from benchmarks.curves.texts import Texts, write_texts
from benchmarks.curves.training import initial_base, train
from benchmarks.harness import Say, commit, fingerprint, to_json
from benchmarks.scaling.pool import SWARM_SOURCES, Pool
from peers.demo.text.corpus import default_cache, prepare
from peers.machine.needs import part_bytes, result_bytes
from swarm.charter.manifest import Nesterov

Part = Literal["codecs", "pacing", "faults", "million"]
PARTS: tuple[Part, ...] = ("codecs", "pacing", "faults", "million")

JSON_NAME, PLOT_NAME = "curves.json", "curves.png"


def run(
    codecs: Sequence[CodecName],
    *,
    seeds: int,
    rounds: int,
    say: Say,
    parts: Sequence[Part] = PARTS,
    is_full: bool = False,
    peers: int = 0,
    outer: Nesterov | None = None,
) -> Document:
    """Trains every variant of the chosen parts with every seed; all with a million parameters, if `is_full`.

    Raises:
        DataError: no text can be had.
    """
    machine, numbers = fingerprint(), tuple(range(1, seeds + 1))
    setup = MILLION if is_full else Setup()
    setup = msgspec.structs.replace(setup, peers=peers, outer=outer or setup.outer)
    corpus = prepare(default_cache(), say)
    chosen = variants(codecs) if "codecs" in parts else ()
    rows: list[Paced] = []
    with tempfile.TemporaryDirectory(prefix="tapestry-curves-") as folder:
        texts = write_texts(corpus, setup, Path(folder))
        curves = _all_trained(setup, texts, chosen, numbers, rounds, say)
        if "pacing" in parts:
            phases = max(1, rounds * setup.inner_steps // PHASE_STEPS)
            ways = _all_trained(setup, texts, WAYS, numbers, phases, say)
            rows += pacing.compared(len(texts.train), _final(ways))
        if "faults" in parts:
            faults = _all_trained(setup, texts, FAULTS, numbers, rounds, say)
            rows += compared(FAULTS, _final(faults), len(texts.train))
        if "million" in parts:
            pair = PLAIN, LIGHT
            rows += compared(pair, _final(_all_trained(MILLION, texts, pair, numbers, rounds, say)), len(texts.train))
    results = tuple(report.result(variant, curves, _bytes_per_element(variant)) for variant in chosen)
    return Document(
        commit=commit(),
        machine=machine,
        command=command(codecs, seeds=seeds, rounds=rounds, parts=parts, is_full=is_full, setup=setup),
        rounds=rounds,
        seeds=numbers,
        parameters=initial_base(setup, numbers[0]).size,
        setup=setup,
        corpus=corpus.source,
        float32_spread_percent=report.spread_percent(list(report.final_losses(curves, REFERENCE).values())),
        nudge_percent=report.nudge_percent(results),
        results=results,
        curves=tuple(curves),
        variants=tuple(rows),
    )


def command(
    codecs: Sequence[CodecName],
    *,
    seeds: int,
    rounds: int,
    parts: Sequence[Part] = PARTS,
    is_full: bool = False,
    setup: Setup | None = None,
) -> str:
    """The command that gives the same figures. It names no output folder, since that changes none of them."""
    named = "" if set(codecs) == set(CODECS) else "".join(f" --codec {codec}" for codec in codecs)
    named += "" if set(parts) == set(PARTS) else "".join(f" --only {part}" for part in parts)
    if setup is not None and setup.peers:
        named += f" --peers {setup.peers}"
    if setup is not None and setup.outer != Setup().outer:
        named += f" --outer-lr {setup.outer.lr:g} --outer-momentum {setup.outer.momentum:g}"
    return f"tapestry bench curves{named}{' --full' * is_full} --seeds {seeds} --rounds {rounds}"


def save(document: Document, folder: Path) -> None:
    """Writes the JSON and the plot. Results of an earlier run stay if this run has not measured them."""
    folder.mkdir(parents=True, exist_ok=True)
    before = folder / JSON_NAME
    if before.exists():
        document = report.joined(msgspec.json.decode(before.read_bytes(), type=Document), document)
    (folder / JSON_NAME).write_text(to_json(document) + "\n", encoding="utf-8")
    (folder / PLOT_NAME).write_bytes(plot.draw(document))


def _all_trained(
    setup: Setup, texts: Texts, ways: Sequence[Variant | Way], seeds: Iterable[int], rounds: int, say: Say
) -> list[Curve]:
    """Every way with every seed, in that order, as many at once as there are processors."""
    jobs = [_Job(setup, texts, way, seed, rounds) for seed in seeds for way in ways]
    with Pool(say) as pool:
        results = pool.results(jobs)
    return [
        Curve(variant=job.way.name, seed=job.seed, points=job.points(one.scores), cpu_s=one.cpu_s)
        for job, one in zip(jobs, results, strict=True)
    ]


class _Job(msgspec.Struct, frozen=True):
    setup: Setup
    texts: Texts
    way: Variant | Way
    seed: int
    rounds: int

    @property
    def label(self) -> str:
        return f"seed {self.seed}, {self.way.name}"

    @property
    def sources(self) -> tuple[str, ...]:
        return (*SWARM_SOURCES, "benchmarks/curves/*.py")

    def run(self) -> tuple[float, ...]:
        if isinstance(self.way, Way):
            return (pacing.train(self.setup, self.texts, self.way, seed=self.seed, phases=self.rounds),)
        return tuple(bits for _, bits in train(self.setup, self.texts, self.way, seed=self.seed, rounds=self.rounds))

    def points(self, scores: Sequence[float]) -> tuple[Point, ...]:
        rounds = [self.rounds] if isinstance(self.way, Way) else self.setup.scored_rounds(self.rounds)
        return tuple(zip(rounds, scores, strict=True))


def _final(curves: Sequence[Curve]) -> dict[str, list[float]]:
    """The last loss of each seed, by variant."""
    found: dict[str, list[float]] = {}
    for curve in curves:
        found.setdefault(curve.variant, []).append(curve.points[-1][1])
    return found


def _bytes_per_element(variant: Variant) -> float:
    """The mean of updates and results."""
    return (part_bytes(variant.reduce()) + result_bytes(variant.reduce())) / 2
