"""Predicts a card's speed from the counts of two shallow models: each further layer adds the same."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from typing import Any
from unittest.mock import patch

from peers.machine import spare_memory
from peers.machine.accelerator import MemoryMode
from peers.machine.decoder_shape import shape_of
from peers.machine.trainer_memory import DRIVER_BYTES, TrainerSetup
from peers.training import step as inner_step
from tests.lab.cuda.cards import CACHE_SPEEDUP, RUNS, Card, operations_per_token
from tests.lab.cuda.steps import Case, Counts, count, step_of

_LAYERS = 2
"""The number of layers in the shallower of the two models."""
_SEARCHES_COMPILED = hasattr(inner_step, "compile_by_layer")
"""The baseline compiles only the micro-batch that fits without compiling."""
_count = cache(count)


def _at_full_depth(case: Case, figures: Callable[[Counts], dict[str, float]]) -> dict[str, float]:
    """Extrapolate figures from models of `_LAYERS` and of one more layer to the run's real number of layers."""
    low, high = (figures(_count(replace(case, layers=layers))) for layers in (_LAYERS, _LAYERS + 1))
    further = shape_of(RUNS[case.run].model).layers - _LAYERS
    return {name: low[name] + further * (high[name] - low[name]) for name in low}


def peak_bytes(case: Case) -> float:
    return _at_full_depth(case, lambda counts: {"peak": counts.peak_bytes})["peak"]


def trainer_setup_for(card: Card) -> TrainerSetup:
    """Return the setup of a volunteer's PC whose card is empty."""
    host_bytes = int(0.8 * card.host_gib * 2**30)
    return TrainerSetup(on_accelerator=True, device_bytes=card.memory_bytes, memory_bytes=host_bytes, is_shared=True)


def _on_card(case: Case, card: Card) -> Case:
    """A card's memory only decides between whole logits and pieces, so cards that decide alike share their counts."""
    own = replace(case, memory_bytes=card.memory_bytes)
    return case if own == case or _chosen_loss(own) is _chosen_loss(case) else own


@cache
def _chosen_loss(case: Case) -> Any:
    with step_of(replace(case, layers=1)) as step, patch("peers.training.step.within_documents") as wrap:
        step.accumulator.setting = case.setting
        step._compiled_loss()
        loss = wrap.call_args.args[1]
        wrap.reset_mock()
    return loss


def find_fitting_case(run: str, card: Card, memory_mode: MemoryMode) -> Case | None:
    """Follows the trainer's search for a micro-batch; None if nothing fits."""
    headroom_bytes = spare_memory.headroom_bytes(RUNS[run], replace(trainer_setup_for(card), memory_mode=memory_mode))
    free_bytes = card.memory_bytes - DRIVER_BYTES - headroom_bytes
    with step_of(Case(run=run, memory_mode=memory_mode, layers=1)) as step:
        max_micro_batch = step.accumulator.micro_batch
    for is_checkpointed in (False, True):
        for halvings in range(max_micro_batch.bit_length()):
            case = Case(run=run, memory_mode=memory_mode, setting=(max_micro_batch >> halvings, is_checkpointed))
            compiled = _on_card(replace(case, is_compiled=True), card)
            if peak_bytes(compiled if _SEARCHES_COMPILED else case) <= free_bytes:
                return compiled if peak_bytes(compiled) <= free_bytes else case
    return None


def predict_speed(case: Case, card: Card) -> dict[str, Any]:
    """Return a row of the result: the predicted time of one step on this card, and its share of the card's peak."""
    run = RUNS[case.run]
    tokens = run.training.batch_size * run.training.sequence_length
    passes = run.training.batch_size // case.setting[0]

    def totals(counts: Counts) -> dict[str, float]:
        total: Any = Counter()
        for kernels, times in ((counts.first, 1), (counts.later, passes - 1), (counts.optimizer, 1)):
            for kernel in kernels:
                total["optimizer" if kernels is counts.optimizer else kernel.kind] += times * card.seconds(kernel, 1)
                total["cached_s"] += times * card.seconds(kernel, CACHE_SPEEDUP)
                total.update(kernels=times, operations=times * kernel.operations, bytes=times * kernel.moved_bytes)
        return total

    total = _at_full_depth(case, totals)
    seconds = {name: round(total[name], 4) for name in ("products", "attention", "elementwise", "optimizer")}
    at_peak_s = tokens * operations_per_token(run) / card.operations_per_s
    return {
        "run": case.run,
        "card": card.name,
        "rung": case.memory_mode,
        "micro_batch": case.setting[0],
        "is_checkpointed": case.setting[1],
        "is_compiled": case.is_compiled,
        "peak_bytes": peak_bytes(case),
        **{name: total[name] for name in ("kernels", "operations", "bytes")},
        "seconds": seconds,
        "tokens_per_s": round(tokens / sum(seconds.values())),
        "of_peak": round(at_peak_s / sum(seconds.values()), 4),
        "of_peak_with_cache": round(at_peak_s / total["cached_s"], 4),
    }
