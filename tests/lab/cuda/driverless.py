"""Lets torch's CUDA build run and compile steps on fake tensors, without a GPU or a driver.

Dispatch, autocast, device checks and Inductor's schedule are real. Streams and the driver's answers are stand-ins.
Triton's kernels are counted instead of launched, and `build` compiles them. All this depends on torch's internals.
"""

import ctypes
import re
import runpy
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import torch
import triton
from torch._dynamo.device_interface import CudaInterface
from torch._inductor import async_compile, config, output_code
from torch._inductor.runtime import triton_helpers, triton_heuristics
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource

from peers.machine import device
from peers.models import attention
from tests.lab.cuda.meter import Kernel, Meter, touched_bytes

TARGETS = {
    "sm_75": GPUTarget("cuda", 75, 32),
    "sm_86": GPUTarget("cuda", 86, 32),
    "sm_120": GPUTarget("cuda", 120, 32),
    "gfx1100": GPUTarget("hip", "gfx1100", 32),
}
RTX_3060 = SimpleNamespace(
    name="NVIDIA GeForce RTX 3060",
    major=8,
    minor=6,
    multi_processor_count=28,
    regs_per_multiprocessor=65536,
    max_threads_per_multi_processor=1536,
    max_threads_per_block=1024,
    warp_size=32,
    total_memory=12 * 2**30,
    gcnArchName="",
    L2_cache_size=3 * 2**20,
    shared_memory_per_block_optin=101376,
)
"""The card that Inductor writes its kernels for, by default."""
T4 = SimpleNamespace(
    **vars(RTX_3060)
    | {"name": "Tesla T4", "major": 7, "minor": 5, "multi_processor_count": 40, "total_memory": 15 * 2**30}
    | {"max_threads_per_multi_processor": 1024, "L2_cache_size": 4 * 2**20, "shared_memory_per_block_optin": 65536}
)
"""The card of free notebooks, which has neither bf16 nor FlashAttention."""
_NO_CONTEXT = ctypes.CFUNCTYPE(ctypes.c_bool, ctypes.c_void_p, ctypes.c_int8)(lambda hooks, index: False)
_VTABLE = (ctypes.c_void_p * 96)()

METER = Meter()
SOURCES: dict[str, str] = {}
"""The source of each kernel that Inductor has written, with its name."""


def install(card: SimpleNamespace = RTX_3060) -> None:
    """Patch torch to work without a GPU, as if it had this one.

    This cannot be undone, and the process must end with `os._exit`, before torch's destructors run.
    """
    _allow_backward()
    _replace_driver(card)
    _replace_launches()


def _stub(owner: Any, **answers: Any) -> None:
    """Replace functions of `owner` by ones that ignore their arguments and return these values."""
    for name, answer in answers.items():
        setattr(owner, name, lambda *_, answer=answer, **__: answer)


def _allow_backward() -> None:
    """Autograd asks torch's CUDA hooks, in C++, whether the card has a context. The answer becomes no."""
    hooks = ctypes.CDLL(str(Path(torch.__file__).with_name("lib") / "libtorch_cpu.so"))._ZN2at6detail12getCUDAHooksEv
    hooks.restype = ctypes.c_void_p
    vtable = ctypes.c_void_p.from_address(hooks())
    ctypes.memmove(_VTABLE, vtable.value - 16, ctypes.sizeof(_VTABLE))  # two words precede the functions
    _VTABLE[2 + 4] = ctypes.cast(_NO_CONTEXT, ctypes.c_void_p)  # AcceleratorHooksInterface.h: hasPrimaryContext
    vtable.value = ctypes.addressof(_VTABLE) + 16
    torch.autograd.set_multithreading_enabled(False)  # the engine has no thread for a missing card


def _replace_driver(card: SimpleNamespace) -> None:
    capability = 10 * card.major + card.minor
    from_ampere = card.major >= 8
    for owner in (torch.cuda, CudaInterface, CudaInterface.Worker):
        _stub(owner, get_device_properties=card, current_device=0, set_device=None, is_bf16_supported=from_ampere)
    _stub(CudaInterface, is_available=True, get_compute_capability=capability)
    _stub(torch.cuda, _lazy_init=None, get_rng_state=None, set_rng_state=None)
    _stub(torch.cuda, get_device_capability=(card.major, card.minor))
    _stub(torch.cuda, set_per_process_memory_fraction=None, is_current_stream_capturing=False)
    _stub(torch.cuda, current_stream=Mock(), stream=nullcontext(), _DeviceGuard=nullcontext())
    _stub(torch.cuda.amp.common, amp_definitely_not_available=False)
    _stub(torch.accelerator, synchronize=None)
    _stub(torch._C, _cuda_getCurrentRawStream=0)
    _stub(triton_helpers, set_driver_to_gpu=None)  # generated modules call it when they are loaded
    _stub(attention, has_varlen=from_ampere)  # its trial needs values
    if not from_ampere:
        torch.nn.functional.scaled_dot_product_attention = _efficient_attention
    torch.cuda.Stream = Mock
    torch.Tensor.pin_memory = lambda self: self
    device._held_and_total = lambda card: (0, card.memory_bytes)
    triton.runtime.driver.set_active(SimpleNamespace(get_current_target=lambda: TARGETS[f"sm_{capability}"]))
    torch.utils._triton.has_triton.cache_clear()


def _efficient_attention(
    query: Any, key: Any, value: Any, mask: Any = None, *, is_causal: bool = False, scale: float, enable_gqa: bool
) -> Any:
    """Stand in for torch's choice of a kernel, which asks the driver. A T4 has only this fused one."""
    assert query.dtype != torch.bfloat16 and not enable_gqa, "a T4 would keep all scores"
    assert mask is None, "the lab's sequences are single documents"
    kernel = torch.ops.aten._scaled_dot_product_efficient_attention
    return kernel(query, key, value, None, compute_log_sumexp=True, is_causal=is_causal, scale=scale)[0]


def _replace_launches() -> None:
    def allocator(kind: str) -> Any:
        return lambda size, stride, dtype: torch.empty_strided(size, stride, dtype=dtype, device=kind)

    def view(tensor: torch.Tensor, size: Any, stride: Any, offset: int = 0) -> torch.Tensor:
        return tensor.as_strided(size, stride, tensor.storage_offset() + offset)

    # These would time kernels, compute values, or read addresses.
    config.shape_padding = config.joint_graph_constant_folding = config.alignment_asserts = False
    config.fx_graph_cache = torch._functorch.config.enable_autograd_cache = False
    config.compile_threads = 1
    guards = torch._C._dynamo.guards
    guards._empty_strided_cuda = allocator("cuda")
    guards._reinterpret_tensor = view
    guards._empty_strided_cpu = guards._empty_strided_cpu_pinned = allocator("cpu")
    guards.copy_if_misaligned = output_code.align_inputs_from_check_idxs = lambda first, *_, **__: first
    async_compile.AsyncCompile.triton = _make_counting_kernel
    async_compile.AsyncCompile.cpp_pybinding = Mock(side_effect=AssertionError("a GPU's step needs a C++ kernel"))


def _make_counting_kernel(_: Any, name: str, source: str, device_str: str = "cuda") -> Any:
    """Stand in for Inductor's compiler: keep the kernel's source, and return a kernel that only counts its bytes."""
    SOURCES[source] = name
    parameters = re.search(rf"def {name}\((.*?)\)", source)[1].split(", ")

    def run(*operands: Any, **_: Any) -> None:
        tensors = [pair for pair in zip(parameters, operands, strict=False) if isinstance(pair[1], torch.Tensor)]
        moved_bytes = sum(touched_bytes(tensor) * (1 + role.startswith("in_out")) for role, tensor in tensors)
        METER.kernels.append(Kernel(name, "elementwise", 0, moved_bytes))

    return SimpleNamespace(run=run)


def build(folder: Path, targets: Sequence[str]) -> dict[str, int]:
    """Compiles all kernels so far to machine code, with one block size each. Returns their number by target."""

    def undecorated(**named: Any) -> Any:
        return lambda kernel: (kernel, named["triton_meta"])

    counts = dict.fromkeys(targets, 0)
    for number, (source, name) in enumerate(SOURCES.items()):
        path = folder / f"kernel{number}.py"
        path.write_text(source)
        decorators = dict.fromkeys(("pointwise", "reduction", "persistent_reduction"), undecorated)
        with patch.multiple(triton_heuristics, **decorators):
            kernel, meta = runpy.run_path(str(path))[name]
        blocks = {
            argument: {"XBLOCK": 2, "NUM_STAGES": 1}.get(argument, 256)
            for argument in kernel.arg_names
            if argument.isupper()
        }
        for title in targets:
            target = TARGETS[title]
            compiled = triton.compile(ASTSource(kernel, meta["signature"], meta["constants"] | blocks), target=target)
            assert compiled.asm["cubin" if target.backend == "cuda" else "hsaco"]
            counts[title] += 1
    return counts
