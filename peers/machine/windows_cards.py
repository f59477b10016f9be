"""Decides which graphics card trains on native Windows, and words the warning about those that stay idle.

Only one NVIDIA card can train there, because torch for Windows lacks NCCL, and its index has no ROCm build. On other
systems, these functions find no cards.
"""

import re

from peers.machine.nvidia import BEST_DRIVER
from peers.machine.windows_errors import USE_WSL2
from swarm.platform import desktop
from swarm.platform.display import NVIDIA_VENDOR

DRIVER_REMEDY = f"install NVIDIA's driver from nvidia.com (series {BEST_DRIVER} for a GTX 10 or older), and restart"
_CUDA_LIBRARY = "nvcuda.dll"
_OTHER_MAKERS_CARD = re.compile(r"Radeon.*\b(RX|PRO|VII)\b|\bArc\b.*\b[AB]\d\d", re.IGNORECASE)
"""Matches AMD's and Intel's cards, but not the usual integrated graphics, which nobody expects to train."""


def has_cuda_card() -> bool:
    """Return whether there is an NVIDIA card with its driver."""
    if not desktop.has_system_library(_CUDA_LIBRARY):
        return False
    # The library stays behind when a card is replaced by another maker's. It decides alone only if no card is listed.
    return _count_nvidia_cards() > 0 or not desktop.display_adapters()


def cpu_warning() -> str:
    """Return the warning for a PC whose CPU trains although it has a card, or "" if it has none."""
    if _count_nvidia_cards():
        return f"the CPU trains, because this machine's NVIDIA card has no driver: {DRIVER_REMEDY}"
    for adapter in desktop.display_adapters():
        if _OTHER_MAKERS_CARD.search(adapter.name):
            return f"the CPU trains, because only NVIDIA's cards train on Windows. For the {adapter.name}, {USE_WSL2}"
    return ""


def several_cards_warning() -> str:
    """Return the warning for a PC with several NVIDIA cards, or "" for any other."""
    count = _count_nvidia_cards()
    if count < 2:
        return ""
    return f"only one of the {count} NVIDIA cards trains on Windows. For all of them, {USE_WSL2}"


def _count_nvidia_cards() -> int:
    return sum(adapter.vendor == NVIDIA_VENDOR for adapter in desktop.display_adapters())
