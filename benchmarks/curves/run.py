"""`tapestry bench curves`: trains small models under different charters, and compares their held-out loss.

The benchmark has four parts: codecs, *pacing* (whether trainers wait for rounds), faulty peers, and a model of a
million parameters. `setup.py` lists their cases, `training.py` trains one, and `report.py` compares trainings that have
the same seed.

Each training takes one processor. The text and the arithmetic of a round are real. There is no network, because its
speed does not change the loss.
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
    codecs: Sequence[CodecName], parts: Sequence[str], setup: Setup, *, seeds: int, rounds: int, notify: ProgressLog
) -> Document:
    """Train every case of the selected parts with every seed.

    Raises:
        DataError: The training text is not available.
    """
    machine = fingerprint()
    seed_numbers = tuple(range(1, seeds + 1))
    corpus = prepare(default_cache(), notify)
    codec_variants = variants(codecs) if "codecs" in parts else ()

    with tempfile.TemporaryDirectory(prefix="tapestry-curves-") as folder:
        texts = write_texts(corpus, setup, Path(folder))
        curves = _Group(setup, codec_variants, rounds).train(texts, seed_numbers, notify)
        rows: list[report.CaseResult] = []
        for part, group in _other_groups(setup, rounds).items():
            if part in parts:
                group_curves = group.train(texts, seed_numbers, notify)
                rows += report.compare_with_baseline(group.cases, group_curves, len(texts.train))

    results = tuple(
        report.compare_with_float32(variant, curves, report.bytes_per_element(variant)) for variant in codec_variants
    )
    float32_losses = list(report.final_losses(curves, REFERENCE).values())
    return Document(
        commit=current_commit(),
        machine=machine,
        command=command(codecs, parts, setup, seeds=seeds, rounds=rounds),
        rounds=rounds,
        seeds=seed_numbers,
        parameters=setup.size.parameters,
        setup=setup,
        corpus=corpus.source,
        float32_spread_percent=report.spread_percent(float32_losses),
        nudge_percent=report.nudge_percent(results),
        results=results,
        curves=tuple(curves),
        variants=tuple(rows),
    )


def command(codecs: Sequence[str], parts: Sequence[str], setup: Setup, *, seeds: int, rounds: int) -> str:
    """Return the command that reproduces a measurement. It omits the output folder, which changes no figure."""
    options = ""
    if set(codecs) != set(CODECS):
        options += "".join(f" --codec {codec}" for codec in codecs)
    if set(parts) != set(PARTS):
        options += "".join(f" --only {part}" for part in parts)
    if setup.peers:
        options += f" --peers {setup.peers}"
    if setup.outer != Setup().outer:
        options += f" --outer-lr {setup.outer.lr:g} --outer-momentum {setup.outer.momentum:g}"
    if setup.hidden_size == MILLION.hidden_size:
        options += " --full"
    return f"tapestry bench curves{options} --seeds {seeds} --rounds {rounds}"


def save(document: Document, folder: Path) -> None:
    """Write the JSON file and the plot, keeping an earlier run's results that this run has not measured."""
    path = folder / "curves.json"
    if path.exists():
        earlier = msgspec.json.decode(path.read_bytes(), type=Document)
        document = report.merge_documents(earlier, document)
    harness.save(folder, "curves", document, report.plot(document))


class _Group(msgspec.Struct, frozen=True):
    """Cases that are trained alike, and compared with each other."""

    setup: Setup
    cases: Sequence[Variant | Pacing]
    rounds: int
    """The number of rounds, or of phases for pacings."""

    def train(self, texts: Texts, seeds: Sequence[int], notify: ProgressLog) -> list[Curve]:
        """Train every case with every seed, on all processors at once."""
        jobs = [_Job(self.setup, texts, case, seed, self.rounds) for seed in seeds for case in self.cases]
        with Pool(notify) as pool:
            return [job.curve(trained) for job, trained in zip(jobs, pool.results(jobs), strict=True)]


def _other_groups(setup: Setup, rounds: int) -> dict[str, _Group]:
    """Return the group of each part but that of the codecs."""
    # Pacings differ in their number of rounds. So their length is counted in phases, each of which averages every
    # fragment of the model once.
    phases = max(1, rounds * setup.inner_steps // PHASE_STEPS)
    return {
        "pacing": _Group(setup, PACINGS, phases),
        "faults": _Group(setup, FAULTS, rounds),
        "million": _Group(MILLION, MILLION_VARIANTS, rounds),
    }


class _Job(msgspec.Struct, frozen=True):
    """One training, as a job for the pool of processes."""

    setup: Setup
    texts: Texts
    case: Variant | Pacing
    """The case to train."""
    seed: int
    rounds: int
    """The number of rounds, or of phases for a pacing."""

    @property
    def label(self) -> str:
        return f"seed {self.seed}, {self.case.name}"

    @property
    def sources(self) -> tuple[str, ...]:
        """The modules whose code the result depends on."""
        return (*SWARM_SOURCES, "benchmarks.curves")

    def run(self) -> tuple[float, ...]:
        """Train, and return the held-out losses. A pacing is scored only once, at its end."""
        if isinstance(self.case, Pacing):
            return (train_paced(self.setup, self.texts, self.case, seed=self.seed, phases=self.rounds),)
        points = train(self.setup, self.texts, self.case, seed=self.seed, rounds=self.rounds)
        return tuple(loss for _, loss in points)

    def curve(self, trained: Trained) -> Curve:
        """Pair the losses from `run` with the rounds after which they were measured."""
        rounds = [self.rounds] if isinstance(self.case, Pacing) else self.setup.scored_rounds(self.rounds)
        points = tuple(zip(rounds, trained.scores, strict=True))
        return Curve(variant=self.case.name, seed=self.seed, points=points, cpu_s=trained.cpu_s)
