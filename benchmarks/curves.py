"""`tapestry bench curves`: trains small models under different charters, and compares their held-out loss.

Each training takes one processor. Trainings with the same seed are compared in pairs. The text is real, and so is the
arithmetic of a round. There is no network, since its speed does not change the loss.
"""

import multiprocessing
import os
import tempfile
from collections.abc import Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path
from typing import Literal

import msgspec
import torch

from benchmarks import curves_pacing, curves_plot, curves_report
from benchmarks.curves_faults import FAULTS, LIGHT, PLAIN, compared
from benchmarks.curves_pacing import PHASE_STEPS, WAYS, Paced, Way
from benchmarks.curves_report import Curve, Document
from benchmarks.curves_setup import CODECS, MILLION, REFERENCE, CodecName, Setup, Variant, variants
from benchmarks.curves_texts import Texts, write_texts
from benchmarks.curves_training import initial_base, train
from benchmarks.document import commit, to_json
from benchmarks.harness import Say
from benchmarks.machine import fingerprint
from peers.demo.text.corpus import default_cache, prepare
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
            rows += curves_pacing.compared(len(texts.train), _final(ways))
        if "faults" in parts:
            faults = _all_trained(setup, texts, FAULTS, numbers, rounds, say)
            rows += compared(FAULTS, _final(faults), len(texts.train))
        if "million" in parts:
            pair = PLAIN, LIGHT
            rows += compared(pair, _final(_all_trained(MILLION, texts, pair, numbers, rounds, say)), len(texts.train))
    results = tuple(curves_report.result(variant, curves, _bytes_per_element(setup, variant)) for variant in chosen)
    return Document(
        commit=commit(),
        machine=machine,
        command=command(codecs, seeds=seeds, rounds=rounds, parts=parts, is_full=is_full, setup=setup),
        rounds=rounds,
        seeds=numbers,
        parameters=initial_base(setup, numbers[0]).size,
        setup=setup,
        corpus=corpus.source,
        float32_spread_percent=curves_report.spread_percent(
            list(curves_report.final_losses(curves, REFERENCE).values())
        ),
        nudge_percent=curves_report.nudge_percent(results),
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
        document = curves_report.joined(msgspec.json.decode(before.read_bytes(), type=Document), document)
    (folder / JSON_NAME).write_text(to_json(document) + "\n", encoding="utf-8")
    (folder / PLOT_NAME).write_bytes(curves_plot.draw(document))


def _all_trained(
    setup: Setup, texts: Texts, ways: Sequence[Variant | Way], seeds: Iterable[int], rounds: int, say: Say
) -> list[Curve]:
    """Every way with every seed, in that order, as many at once as there are processors."""
    wanted = [(way, seed) for seed in seeds for way in ways]
    if not wanted:
        return []
    found: dict[tuple[str, int], Curve] = {}
    processes = min(len(wanted), len(os.sched_getaffinity(0)))
    with ProcessPoolExecutor(processes, multiprocessing.get_context("spawn")) as pool:
        for done in as_completed([pool.submit(_curve, setup, texts, way, seed, rounds) for way, seed in wanted]):
            curve = done.result()
            found[curve.variant, curve.seed] = curve
            loss = f"{curve.points[-1][1]:.4f} bits per byte"
            say(f"{len(found)} of {len(wanted)}: seed {curve.seed}, {curve.variant}: {loss} in {curve.cpu_s:.0f} s")
    return [found[way.name, seed] for way, seed in wanted]


def _curve(setup: Setup, texts: Texts, way: Variant | Way, seed: int, rounds: int) -> Curve:
    """One training, in a process of its own."""
    torch.set_num_threads(1)  # one core, and the same bits each time
    before_s = _cpu_s()
    if isinstance(way, Way):
        points = ((rounds, curves_pacing.train(setup, texts, way, seed=seed, phases=rounds)),)
    else:
        points = train(setup, texts, way, seed=seed, rounds=rounds, on_point=lambda point: None)
    return Curve(variant=way.name, seed=seed, points=points, cpu_s=_cpu_s() - before_s)


def _final(curves: Sequence[Curve]) -> dict[str, list[float]]:
    """The last loss of each seed, by variant."""
    found: dict[str, list[float]] = {}
    for curve in curves:
        found.setdefault(curve.variant, []).append(curve.points[-1][1])
    return found


def _bytes_per_element(setup: Setup, variant: Variant) -> float:
    """The mean of updates and results."""
    both = sum(codec.encoded_bytes(setup.chunk_elements) for codec in variant.codecs())
    return both / len(variant.codecs()) / setup.chunk_elements


def _cpu_s() -> float:
    times = os.times()
    return times.user + times.system
