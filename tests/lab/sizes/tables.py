"""The tables of what machines train, for `python -m tests.tables`. Imports no torch."""

from collections.abc import Iterator, Sequence
from typing import Any, get_args

from peers.founding.first_model import llamas
from peers.machine.accelerator import Rung
from peers.machine.daily import PeerInRun
from peers.machine.fit import Fit, described, largest
from peers.machine.needs import needs_of
from peers.machine.trainer_memory import DRIVER_BYTES, Choices
from peers.tools.doctor.needs import USUAL_OTHERS, written_bytes_a_day
from swarm.storage.placement import IN_MEMORY
from tests.lab.sizes.cases import CASES, Case

Rows = Iterator[Sequence[object] | str]
_PCS = ((8, 16), (12, 32), (16, 64), (24, 64), (0, 32))
_SMALL_SERVER_BYTES = 2 * 10**9


def machines() -> Rows:
    yield "GPU", "memory", *get_args(Rung)
    for gpu_gb, memory_gb in _PCS:
        pc, cells = described(gpu_gb, memory_gb), dict.fromkeys(get_args(Rung), "")
        for rung, run in largest(llamas(), pc).items():
            assert run is not None
            files = "" if pc.on(rung).needs(run).placement == IN_MEMORY else " with files"
            written_gb = round(written_bytes_a_day(run, pc.on(rung)), -10) // 10**9
            cells[rung] = f"**{run.model.parameters // 10**8 / 10} B**, {written_gb} GB{files}"
        yield f"{gpu_gb} GB" if gpu_gb else "none", f"{memory_gb} GB", *cells.values()


def servers() -> Rows:
    yield "a server without a GPU keeps", "with memory of", "disk", "writes a day"
    company = USUAL_OTHERS.joined(trains=False, is_dialable=True)
    for like in ("a plain 1.0 B", "Llama-2-7B"):
        run = Case(like, 0, 0, "lean").charter
        for memory_bytes in (needs_of(run, Choices(has_trainer=False)).without_files_bytes, _SMALL_SERVER_BYTES):
            choices = Choices(has_trainer=False, memory_bytes=memory_bytes)
            needs, place = (
                needs_of(run, choices),
                PeerInRun(charter=run, company=company, is_dialable=True, choices=choices),
            )
            written_gb = round(place.daily(run.training.round_seconds).written_bytes, -10) // 10**9
            files = "" if needs.placement == IN_MEMORY else " with files"
            sizes = (f"{-(-size // 10**9)} GB" for size in (memory_bytes, needs.disk_bytes))
            yield f"{needs.parameters / 1e9:.1f} B", *sizes, f"{written_gb} GB{files}"


def tracked_rungs(rows: Sequence[Any]) -> Rows:
    yield (
        *("model", "optimizer", "GPU, memory", "rung", "GPU: tracked", "predicted"),
        *("host tensors: tracked", "predicted", "whole peer: predicted", "fits"),
    )
    for case, row in zip(CASES, rows, strict=True):
        assert (case.like, case.optimizer, case.rung) == (row["like"], row["optimizer"], row["rung"])
        needs, gpu_bytes = case.needs, row["device"]["tracked_bytes"] + DRIVER_BYTES
        sizes = (gpu_bytes, needs.accelerator_bytes, row["host"]["tracked_bytes"], case.host_bytes, needs.memory_bytes)
        fits = gpu_bytes <= case.gpu_gb * 1e9 and case.planned.fit(case.charter) is not Fit.TOO_SMALL
        yield (
            *(case.like, "AdamW" if case.optimizer == "adamw" else "Muon", f"{case.gpu_gb}, {case.memory_gb} GB"),
            *(case.rung, *(f"{size / 1e9:.1f} GB" if size else "" for size in sizes), "yes" if fits else "**no**"),
        )
