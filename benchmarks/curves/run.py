"""`tapestry bench curves`: trains small models under different charters, and compares their held-out loss.

Each training takes one processor. Trainings with the same seed are compared in pairs. The text is real, and so is the
arithmetic of a round. There is no network, since its speed does not change the loss.
"""

import tempfile
from collections.abc import Sequence
from pathlib import Path

import msgspec

from benchmarks import harness
from benchmarks.curves import report
from benchmarks.curves.report import Curve, Document
from benchmarks.curves.setup import (
    CODECS,
    FAULTS,
    MILLION,
    MILLION_VARIANTS,
    PACINGS,
    REFERENCE,
    CodecName,
    Pacing,
    Setup,
    Variant,
    variants,
)
from benchmarks.curves.training import PHASE_STEPS, Texts, train, train_paced, write_texts
from benchmarks.harness import ProgressLog, current_commit, fingerprint
from benchmarks.scaling.pool import SWARM_SOURCES, Pool, Trained
from peers.demo.text.corpus import default_cache, prepare

PARTS = ("codecs", "pacing", "faults", "million")


def run(
    codecs: Sequence[CodecName], parts: Sequence[str], setup: Setup, *, seeds: int, rounds: int, say: ProgressLog
) -> Document:
    """Trains every variant of the chosen parts with every seed.

    Raises:
        DataError: no text can be had.
    """
    machine, numbers = fingerprint(), tuple(range(1, seeds + 1))
    corpus = prepare(default_cache(), say)
    chosen = variants(codecs) if "codecs" in parts else ()
    phases = max(1, rounds * setup.inner_steps // PHASE_STEPS)
    others = {
        "pacing": (setup, PACINGS, phases),
        "faults": (setup, FAULTS, rounds),
        "million": (MILLION, MILLION_VARIANTS, rounds),
    }
    with tempfile.TemporaryDirectory(prefix="tapestry-curves-") as folder:
        texts = write_texts(corpus, setup, Path(folder))

        def trained(setup: Setup, ways: Sequence[Variant | Pacing], rounds: int) -> list[Curve]:
            """Every way with every seed, as many at once as there are processors."""
            jobs = [_Job(setup, texts, way, seed, rounds) for seed in numbers for way in ways]
            with Pool(say) as pool:
                return list(map(_Job.curve, jobs, pool.results(jobs)))

        curves, rows = trained(setup, chosen, rounds), list[report.Paced]()
        for its_setup, ways, its_rounds in (others[part] for part in others if part in parts):
            rows += report.compare_with_baseline(ways, trained(its_setup, ways, its_rounds), len(texts.train))
    results = tuple(
        report.compare_with_float32(variant, curves, report.bytes_per_element(variant)) for variant in chosen
    )
    return Document(
        commit=current_commit(),
        machine=machine,
        command=command(codecs, parts, setup, seeds=seeds, rounds=rounds),
        rounds=rounds,
        seeds=numbers,
        parameters=setup.size.parameters,
        setup=setup,
        corpus=corpus.source,
        float32_spread_percent=report.spread_percent(list(report.final_losses(curves, REFERENCE).values())),
        nudge_percent=report.nudge_percent(results),
        results=results,
        curves=tuple(curves),
        variants=tuple(rows),
    )


def command(codecs: Sequence[str], parts: Sequence[str], setup: Setup, *, seeds: int, rounds: int) -> str:
    """The command that gives the same figures. It names no output folder, since that changes none of them."""
    named = "" if set(codecs) == set(CODECS) else "".join(f" --codec {codec}" for codec in codecs)
    named += "" if set(parts) == set(PARTS) else "".join(f" --only {part}" for part in parts)
    if setup.peers:
        named += f" --peers {setup.peers}"
    if setup.outer != Setup().outer:
        named += f" --outer-lr {setup.outer.lr:g} --outer-momentum {setup.outer.momentum:g}"
    named += " --full" * (setup.hidden_size == MILLION.hidden_size)
    return f"tapestry bench curves{named} --seeds {seeds} --rounds {rounds}"


def save(document: Document, folder: Path) -> None:
    """Writes the JSON and the plot. Results of an earlier run stay if this run has not measured them."""
    if (before := folder / "curves.json").exists():
        document = report.merge_documents(msgspec.json.decode(before.read_bytes(), type=Document), document)
    harness.save(folder, "curves", document, report.plot(document))


class _Job(msgspec.Struct, frozen=True):
    setup: Setup
    texts: Texts
    way: Variant | Pacing
    seed: int
    rounds: int

    @property
    def label(self) -> str:
        return f"seed {self.seed}, {self.way.name}"

    @property
    def sources(self) -> tuple[str, ...]:
        return (*SWARM_SOURCES, "benchmarks.curves")

    def run(self) -> tuple[float, ...]:
        if isinstance(self.way, Pacing):
            return (train_paced(self.setup, self.texts, self.way, seed=self.seed, phases=self.rounds),)
        return tuple(bits for _, bits in train(self.setup, self.texts, self.way, seed=self.seed, rounds=self.rounds))

    def curve(self, trained: Trained) -> Curve:
        rounds = [self.rounds] if isinstance(self.way, Pacing) else self.setup.scored_rounds(self.rounds)
        points = tuple(zip(rounds, trained.scores, strict=True))
        return Curve(variant=self.way.name, seed=self.seed, points=points, cpu_s=trained.cpu_s)
