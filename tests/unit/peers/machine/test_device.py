"""Describing the CPU or GPU that trains: its name, its memory, and the precision in which it should multiply.

There is no real GPU here, so the tests fake torch's answers about CUDA and ROCm.
"""

from types import SimpleNamespace

import pytest
import torch

from peers.machine import device as device_module
from peers.machine.accelerator import Device, Precision, combine_devices, cpu_precisions
from peers.machine.device import probe
from swarm.errors import DeviceError

GIB = 2**30


@pytest.mark.parametrize(
    ("flags", "precisions"),
    [
        ({"avx2"}, ("fp32",)),
        ({"avx512f", "avx512_bf16"}, ("fp32", "bf16")),
        ({"amx_bf16", "avx512_fp16"}, ("fp32", "bf16", "fp16")),
        ({"asimd", "bf16", "asimdhp"}, ("fp32", "bf16", "fp16")),
    ],
)
def test_cpu_flags_determine_the_precisions(flags: set[str], precisions: tuple[Precision, ...]) -> None:
    assert cpu_precisions(flags) == precisions


@pytest.mark.parametrize(
    ("supported", "chosen"), [(("fp32", "bf16", "fp16"), "bf16"), (("fp32", "fp16"), "fp16"), (("fp32",), "fp32")]
)
def test_gpu_chooses_its_best_precision_and_a_cpu_float32(supported: tuple[Precision, ...], chosen: Precision) -> None:
    assert Device("cuda", "an accelerator", 16 * GIB, supported).precision == chosen
    assert Device("cpu", "a processor", 16 * GIB, supported).precision == "fp32"


def fake_gpu(monkeypatch: pytest.MonkeyPatch, generation: tuple[int, int] | str) -> None:
    """Make torch report a half-full GPU of 16 GiB, with this compute capability (NVIDIA) or architecture (AMD).

    It is the process's own card, but not the machine's first. Questions about any other index give None.
    """
    index = 1
    properties = SimpleNamespace(gcnArchName=generation, uuid="9a")
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: index)
    monkeypatch.setattr(torch.accelerator, "get_memory_info", {index: (8 * GIB, 16 * GIB)}.get)
    monkeypatch.setattr(device_module, "_compute_on", lambda kind, index: None)
    monkeypatch.setattr(device_module, "find_slow_dtypes", lambda kind, dtypes: [])
    monkeypatch.setattr(torch.version, "hip", "7.1" if isinstance(generation, str) else None)
    monkeypatch.setattr(torch.cuda, "get_device_name", {index: "Accelerator 9"}.get)
    monkeypatch.setattr(torch.cuda, "get_device_properties", {index: properties}.get)
    monkeypatch.setattr(torch.cuda, "get_device_capability", {index: generation}.get)


@pytest.mark.parametrize(
    ("generation", "precision"),
    [
        pytest.param((9, 0), "bf16", id="H100"),
        pytest.param((7, 5), "fp16", id="T4"),
        pytest.param((6, 1), "fp32", id="GTX 1080"),
        pytest.param("gfx90a:sramecc+:xnack-", "bf16", id="MI200"),
        pytest.param("gfx1100", "bf16", id="RX 7900"),
        pytest.param("gfx1030", "fp16", id="RX 6800"),
        pytest.param("gfx906", "fp16", id="Radeon VII"),
    ],
)
def test_a_process_describes_its_own_card(
    monkeypatch: pytest.MonkeyPatch, generation: tuple[int, int] | str, precision: Precision
) -> None:
    fake_gpu(monkeypatch, generation)
    is_amd = isinstance(generation, str)

    for choice in ("auto", "cuda"):
        device = probe(choice)
        assert (device.kind, device.name) == ("cuda", "Accelerator 9")
        assert (device.free_bytes, device.memory_bytes) == (8 * GIB, 16 * GIB)
        assert device.precision == precision
        assert device.uuids == (() if is_amd else ("9a",))
    assert probe("cpu").kind == "cpu"


def test_unequal_cards_combine_to_the_weakest() -> None:
    new = Device("cuda", "New", memory_bytes=8 * GIB, precisions=("fp32", "bf16", "fp16"), free_bytes=4 * GIB)
    old = Device("cuda", "Old", memory_bytes=16 * GIB, precisions=("fp32", "fp16"), free_bytes=2 * GIB)

    assert combine_devices([new, old, new]) == Device(
        "cuda", "New / Old", memory_bytes=8 * GIB, precisions=("fp32", "fp16"), count=3, free_bytes=2 * GIB
    )


def test_a_precision_that_is_slow_on_one_card_is_used_only_on_request() -> None:
    new = Device("cuda", "New", 8 * GIB, ("fp32", "bf16", "fp16"))
    slow = Device("cuda", "GTX 1660", 6 * GIB, ("fp32",), slow_precisions=("fp16",))
    both = combine_devices([new, slow])

    assert both.precision == "fp32"
    both.require_precision("fp16")
    with pytest.raises(DeviceError, match="does not compute in bf16: choose fp32 or fp16, or auto"):
        both.require_precision("bf16")


def test_uuids_keep_the_order_of_the_ranks() -> None:
    cards = [Device("cuda", "Card", 8 * GIB, ("fp32",), uuids=(uuid,)) for uuid in ("fast", "slow")]

    assert combine_devices(cards).uuids == ("fast", "slow")


def test_cpu_is_taken_if_no_accelerator_is_available(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)

    assert probe("auto").kind == "cpu"
    assert probe("cpu").kind == "cpu"


def test_requested_accelerator_that_torch_is_not_built_for_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)

    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: None)
    with pytest.raises(DeviceError, match="torch is built for the CPU only"):
        probe("cuda")

    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("cuda"))
    with pytest.raises(DeviceError, match="built for cuda, not for xpu"):
        probe("xpu")


def test_an_accelerator_that_does_not_start_is_not_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    """The message quotes torch's own error as the cause. This torch knows no device of the kind `maia`."""
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("maia"))

    with pytest.raises(DeviceError, match="MAIA"):
        probe("auto")
