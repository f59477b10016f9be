"""The description of a device, with torch's answers about CUDA and ROCm imitated."""

from types import SimpleNamespace

import pytest
import torch

from peers.machine import device as device_file
from peers.machine.accelerator import Device, Precision, combine_devices, cpu_precisions
from peers.machine.device import probe
from swarm.errors import DeviceError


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
    ("precisions", "chosen"), [(("fp32", "bf16", "fp16"), "bf16"), (("fp32", "fp16"), "fp16"), (("fp32",), "fp32")]
)
def test_device_chooses_its_precision(precisions: tuple[Precision, ...], chosen: Precision) -> None:
    assert Device("cuda", "an accelerator", 2**34, precisions).precision == chosen
    assert Device("cpu", "a processor", 2**34, precisions).precision == "fp32"


def fake_cuda(monkeypatch: pytest.MonkeyPatch, card: tuple[int, int] | str) -> None:
    """`card` is NVIDIA's capability or AMD's architecture."""
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: 1)
    monkeypatch.setattr(torch.accelerator, "get_memory_info", {1: (2**33, 2**34)}.get)
    monkeypatch.setattr(device_file, "_compute_on", lambda kind, index: None)
    monkeypatch.setattr(torch.version, "hip", "7.1" if isinstance(card, str) else None)
    monkeypatch.setattr(torch.cuda, "get_device_name", {1: "Accelerator 9"}.get)
    monkeypatch.setattr(torch.cuda, "get_device_properties", {1: SimpleNamespace(gcnArchName=card, uuid="9a")}.get)
    monkeypatch.setattr(torch.cuda, "get_device_capability", {1: card}.get)


@pytest.mark.parametrize(
    ("card", "precision"),
    [
        ((9, 0), "bf16"),
        ((7, 5), "fp16"),
        ((6, 1), "fp32"),
        ("gfx90a:sramecc+:xnack-", "bf16"),
        ("gfx1100", "bf16"),
        ("gfx1030", "fp16"),
        ("gfx906", "fp16"),
    ],
)
def test_a_process_describes_its_own_card(
    monkeypatch: pytest.MonkeyPatch, card: tuple[int, int] | str, precision: Precision
) -> None:
    fake_cuda(monkeypatch, card)
    for choice in ("auto", "cuda"):
        device = probe(choice)
        assert (device.kind, device.name) == ("cuda", "Accelerator 9")
        assert (device.free_bytes, device.memory_bytes, device.precision) == (2**33, 2**34, precision)
        assert device.uuids == (() if isinstance(card, str) else ("9a",))
    assert probe("cpu").kind == "cpu"


def test_unequal_cards_combine_to_the_weakest() -> None:
    new = Device("cuda", "New", 2**33, ("fp32", "bf16", "fp16"), free_bytes=2**32)
    old = Device("cuda", "Old", 2**34, ("fp32", "fp16"), free_bytes=2**31)
    assert combine_devices([new, old, new]) == Device("cuda", "New / Old", 2**33, ("fp32", "fp16"), 3, 2**31)


def test_uuids_keep_the_order_of_the_ranks() -> None:
    cards = [Device("cuda", "Card", 2**33, ("fp32",), uuids=(uuid,)) for uuid in ("fast", "slow")]
    assert combine_devices(cards).uuids == ("fast", "slow")


def test_absent_accelerator_is_an_error_only_if_requested(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    assert probe("auto").kind == probe("cpu").kind == "cpu"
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
