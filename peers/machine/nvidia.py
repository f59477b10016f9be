"""Describes NVIDIA's driver and its cards, and chooses the CUDA build of torch for them. Imports no torch."""

import os
import platform
import re
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from peers.machine import torch_builds
from peers.machine.nvml import Card, Nvml, Problem

COMPILED_FOR: dict[str, dict[str, set[int]]] = {
    "13.0": {"x86_64": {75, 80, 86, 90, 100, 120}, "aarch64": {80, 90, 100, 110, 120}},
    "12.6": {"x86_64": {50, 60, 70, 75, 80, 86, 90}, "aarch64": {80, 90}},
}
"""Compute capabilities in torch's stable CUDA builds, the preferred one first; 75 is 7.5. A test holds them."""
USUAL_CUDA = "13.0"
"""That of PyPI's build."""
_JETSONS = frozenset({53, 62, 72, 87, 101})
"""These chips do not run the code for other cards of their generation."""
_MIN_DRIVER = {"12": 525, "13": 580}
"""By the major version of CUDA."""
BEST_DRIVER = 580
"""The only series that runs both builds and every card that they have code for: later ones drop all before Turing."""
_TURING = 75

KERNEL_MODULE = "proc/driver/nvidia/version"
"""This file exists while the driver's kernel module is loaded, with or without device files."""
_RESTART_REMEDIES: dict[Problem | None, str] = {
    "version_mismatch": "restart the machine, because NVIDIA's driver was updated and the old one is still loaded",
    "card_lost": "restart the machine, because NVIDIA's driver has lost the card",
    "timeout": "restart the machine, because NVIDIA's driver has stopped answering",
}
_TORCH_WARNING = re.compile(r"Found GPU\d+ (.+?) which is of compute capability \(CC\) (\d+\.\d)")


@dataclass(frozen=True)
class Driver:
    """The answers of NVIDIA's driver; all empty on a machine without one."""

    series: int | None = None
    """580 for version 580.65.06."""
    cards: tuple[Card, ...] = ()
    problem: Problem | None = None
    error: str = ""
    """The problem in words."""

    @property
    def restart_remedy(self) -> str:
        """The remedy for a problem that takes a restart; empty for any other."""
        return _RESTART_REMEDIES.get(self.problem, "")


def query_driver(root: Path, torch_said: str = "") -> Driver:
    """Return the driver's series and cards. Where NVML is missing or fails, /proc and torch's warnings tell a part."""
    with closing(Nvml(root)) as nvml:
        answer = nvml.cards()
    series = int(answer.version.partition(".")[0]) if answer.version else _series_of_kernel_module(root)
    warned_cards = tuple(Card(name, int(text.replace(".", ""))) for name, text in _TORCH_WARNING.findall(torch_said))
    if answer.problem == "no_library" and series is None:  # no driver is installed, so none is broken
        return Driver(cards=warned_cards)
    return Driver(series, answer.cards or warned_cards, answer.problem, answer.error)


def _series_of_kernel_module(root: Path) -> int | None:
    try:
        version = re.search(r"\s(\d{3,})\.\d+", (root / KERNEL_MODULE).read_text())
    except OSError:
        return None
    return int(version[1]) if version else None


def remedy(driver: Driver, installed: str | None) -> str:
    """The steps after which torch's build, the driver and the cards fit together; empty if they do.

    Args:
        installed: the CUDA version of the installed torch; None for a build without CUDA.
    """
    chosen = tuple(filter(None, os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")))
    cards = [card for card in driver.cards if card.uuid.startswith(chosen)] or driver.cards
    usable = [card for card in cards if any(has_code(cuda, card) for cuda in COMPILED_FOR)]
    if cards and not usable:
        other = ": take the torch of NVIDIA's JetPack" if cards[0].capability in _JETSONS else ""
        return f"no build of torch {torch_builds.TORCH} has code for {cards[0]}{other}"
    # Newer cards are faster, so they decide where no build has code for all.
    usable.sort(key=lambda card: -(card.capability or 0))
    runs = {cuda: [has_code(cuda, card) for card in usable] for cuda in COMPILED_FOR}
    fitting = [cuda for cuda in COMPILED_FOR if runs[cuda] == max(runs.values())]
    startable = [cuda for cuda in fitting if (driver.series or BEST_DRIVER) >= _MIN_DRIVER[cuda.partition(".")[0]]]
    cuda = installed if installed in (startable or fitting) else (startable or fitting)[0]
    kept = [card for card in usable if has_code(cuda, card)]
    steps: list[str] = []
    if not startable:
        is_recent = bool(kept) and all((card.capability or 0) >= _TURING for card in kept)
        wanted = f"{BEST_DRIVER}{' or newer' if is_recent else ''}"
        steps.append(f"install NVIDIA's driver {wanted} (under WSL2, in Windows), since {driver.series} is too old")
    if not startable and any(card.capability is None for card in kept):
        steps.append("let `tapestry doctor` name the build of torch")
    elif cuda != installed:
        which = f" for {', '.join(dict.fromkeys(map(str, kept)))}" if kept else ""
        line = torch_builds.command(f"cu{cuda.replace('.', '')}")
        steps.append(f"install the CUDA build of torch{which} with `{line}`")
    if left := [card for card in cards if card not in kept]:
        uuids = ",".join(card.uuid for card in kept)
        steps.append(f"hide {left[0]}, for which that build has no code, with `export CUDA_VISIBLE_DEVICES={uuids}`")
    return "; then ".join(steps)


def has_code(cuda: str, card: Card) -> bool:
    """Code runs on the later cards of its generation too. A card of unknown capability may run any."""
    if card.capability is None:
        return True
    codes = COMPILED_FOR[cuda].get(platform.machine(), ())
    return card.capability not in _JETSONS and any(
        code // 10 == card.capability // 10 and code <= card.capability for code in codes
    )
