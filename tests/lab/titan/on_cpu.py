"""Lets torchtitan 0.3.0 run on the CPU build of torch 2.13, with gloo. Import it before the rest of torchtitan."""

import sys
from typing import Any
from unittest.mock import MagicMock

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule
from torch.distributed.pipelining.schedules import PipelineScheduleMulti, PipelineScheduleSingle
from torchtitan.tools import utils

sys.modules["torchtitan.distributed.minimal_async_ep.kernels"] = MagicMock()  # it imports Triton

utils.device_type = "cpu"
utils.device_module = MagicMock(get_device_name=lambda _: "cpu", current_device=lambda: 0, memory_stats=lambda _: {})
utils.device_module.get_device_properties().total_memory = 2**34
utils.get_local_device = lambda: torch.device("cpu")
utils.get_peak_flops = lambda _: 1e12
dist.set_timeout = lambda *_: None  # of a later torch


def _taking_microbatches(step: Any) -> Any:
    """A later torch takes micro-batches, and this one cuts them by itself."""

    def joined(self: Any, *, arg_mbs: Any, kwarg_mbs: Any, target_mbs: Any, target: None = None, **rest: Any) -> Any:
        inputs = map(torch.cat, zip(*arg_mbs or (), strict=True))
        named = {name: torch.cat([micro_batch[name] for micro_batch in kwarg_mbs]) for name in kwarg_mbs[0]}
        return step(self, *inputs, target=torch.cat(target_mbs) if target_mbs else None, **named, **rest)

    return joined


def _divide_after_sum(self: FSDPModule, factor: float, divide: Any = FSDPModule.set_gradient_divide_factor) -> None:
    divide(self, factor)
    self.set_force_sum_reduction_for_comms(True)  # gloo has no PREMUL_SUM


FSDPModule.set_gradient_divide_factor = _divide_after_sum
for schedule in (PipelineScheduleSingle, PipelineScheduleMulti):
    schedule.step = _taking_microbatches(schedule.step)
