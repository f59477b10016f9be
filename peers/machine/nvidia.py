"""Describes NVIDIA's driver and its cards, and works out which CUDA build of torch they need. Imports no torch.

A card can be used only if the build contains code for its compute capability, and the driver is new enough for the
build's version of CUDA. `remedy` tells the user how to get there.
"""

import os
import platform
import re
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from peers.machine import torch_builds
from peers.machine.nvml import Card, Nvml, Problem
from swarm.platform import desktop

COMPILED_FOR: dict[str, dict[str, set[int]]] = {
    "13.2": {"x86_64": {75, 80, 86, 90, 100, 120}, "aarch64": {80, 90, 100, 110, 120}},
    "12.6": {"x86_64": {50, 60, 70, 75, 80, 86, 90}, "aarch64": {80, 90}},
}
"""The compute capabilities in torch's stable CUDA builds, with the preferred build first. 75 means 7.5."""
USUAL_CUDA = "13.2"
"""The CUDA version of PyPI's build for Linux. That for Windows has no CUDA."""
_FIRST_FOR_BLACKWELL = (12, 8)
"""Builds from this CUDA version on have about the cards of 13.2, and earlier ones those of 12.6."""
_JETSONS = frozenset({53, 62, 72, 87, 101})
"""The capabilities of Jetson chips. Most builds do not run on them, so the remedy is always NVIDIA's own torch."""
_MIN_DRIVER = {12: 525, 13: 580}
"""The oldest driver series for each major version of CUDA."""
BEST_DRIVER = 580
"""The only series that runs both builds and all their cards, since later ones drop the cards before Turing."""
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
    """What NVIDIA's driver reports. All fields are empty on a machine without one."""

    series: int | None = None
    """The first part of its version, such as 580 for 580.65.06."""
    cards: tuple[Card, ...] = ()
    problem: Problem | None = None
    error: str = ""
    """A description of the problem."""

    @property
    def restart_remedy(self) -> str:
        """The remedy if the problem needs a restart, and otherwise ""."""
        return _RESTART_REMEDIES.get(self.problem, "")


def query_driver(root: Path, torch_errors: str = "") -> Driver:
    """Return the driver's series and cards. If NVML is missing or fails, /proc and torch's warnings supply a part."""
    with closing(Nvml(root)) as nvml:
        answer = nvml.cards()
    series = int(answer.version.partition(".")[0]) if answer.version else _series_of_kernel_module(root)
    warned_cards = tuple(Card(name, int(text.replace(".", ""))) for name, text in _TORCH_WARNING.findall(torch_errors))
    if answer.problem == "no_library" and series is None:  # no driver is installed, so none is broken
        return Driver(cards=warned_cards)
    return Driver(series, answer.cards or warned_cards, answer.problem, answer.error)


def _series_of_kernel_module(root: Path) -> int | None:
    try:
        version = re.search(r"\s(\d{3,})\.\d+", (root / KERNEL_MODULE).read_text(encoding="utf-8"))
    except OSError:
        return None
    return int(version[1]) if version else None


def remedy(driver: Driver, installed: str | None) -> str:
    """Return the steps after which torch's build, the driver and the cards fit together, or "" if they already do.

    Args:
        installed: the CUDA version of the installed torch; None for a build without CUDA.
    """
    cards = _visible_cards(driver)
    usable = _usable_cards(driver)
    if cards and not usable:
        hint = ": take the torch of NVIDIA's JetPack" if cards[0].capability in _JETSONS else ""
        return f"no build of torch has code for {cards[0]}{hint}"

    cuda, needs_new_driver = _choose_build(usable, driver.series, installed)
    supported = [card for card in usable if has_code(cuda, card)]

    steps: list[str] = []
    if needs_new_driver:
        are_recent = bool(supported) and all((card.capability or 0) >= _TURING for card in supported)
        wanted = f"{BEST_DRIVER} or newer" if are_recent else f"{BEST_DRIVER}"
        where = "" if desktop.IS_WINDOWS else " (under WSL2, in Windows)"
        steps.append(f"install NVIDIA's driver {wanted}{where}, since {driver.series} is too old")
    if needs_new_driver and any(card.capability is None for card in supported):
        steps.append("let `tapestry doctor` name the build of torch")
    elif cuda != installed:
        for_cards = f" for {', '.join(dict.fromkeys(map(str, supported)))}" if supported else ""
        command = torch_builds.command(torch_builds.cuda_build(cuda))
        steps.append(f"install the CUDA build of torch{for_cards} with `{command}`")

    unsupported = [card for card in cards if card not in supported]
    if unsupported:
        uuids = ",".join(card.uuid for card in supported)
        setting = (
            f"$env:CUDA_VISIBLE_DEVICES='{uuids}'" if desktop.IS_WINDOWS else f"export CUDA_VISIBLE_DEVICES={uuids}"
        )
        steps.append(f"hide {unsupported[0]}, for which that build has no code, with `{setting}`")
    return "; then ".join(steps)


def best_cuda(driver: Driver) -> str:
    """Return the CUDA version of the build that a new installation should take."""
    cuda, _ = _choose_build(_usable_cards(driver), driver.series, installed=None)
    return cuda


def _usable_cards(driver: Driver) -> list[Card]:
    """Return the visible cards for which some build has code, with the newest first."""
    usable = [card for card in _visible_cards(driver) if any(has_code(cuda, card) for cuda in COMPILED_FOR)]
    return sorted(usable, key=lambda card: -(card.capability or 0))


def _visible_cards(driver: Driver) -> Sequence[Card]:
    """Return the cards that CUDA_VISIBLE_DEVICES names by UUID, or all cards if it names none."""
    prefixes = tuple(filter(None, os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")))
    named = [card for card in driver.cards if card.uuid.startswith(prefixes)]
    return named or driver.cards


def _choose_build(cards: Sequence[Card], series: int | None, installed: str | None) -> tuple[str, bool]:
    """Return the CUDA version of the best build for the cards, newest first, and whether it needs a newer driver."""
    # These lists compare lexicographically. So if no build runs all cards, the newest and fastest ones decide.
    builds = [*COMPILED_FOR, installed] if installed else [*COMPILED_FOR]
    runs_card = {cuda: [has_code(cuda, card) for card in cards] for cuda in builds}
    best_builds = [cuda for cuda in builds if runs_card[cuda] == max(runs_card.values())]
    startable = [cuda for cuda in best_builds if (series or BEST_DRIVER) >= _min_driver(cuda)]

    candidates = startable or best_builds
    needs_new_driver = not startable
    if installed in candidates:
        return installed, needs_new_driver
    return candidates[0], needs_new_driver


def _version(cuda: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", cuda))


def _min_driver(cuda: str) -> int:
    """Return the oldest driver series that runs a build. An unknown major version counts as the nearest known one."""
    major = _version(cuda)[0]
    return _MIN_DRIVER[min(_MIN_DRIVER, key=lambda known: abs(known - major))]


def has_code(cuda: str, card: Card) -> bool:
    """Return whether the build for a CUDA version can run on a card. One of unknown capability is assumed to."""
    if card.capability is None:
        return True
    if card.capability in _JETSONS:
        return False
    processor = platform.machine().replace("AMD64", "x86_64")  # Windows has its own name for it.
    # Code also runs on the later cards of its own generation, which is the major version.
    listed_build = "13.2" if _version(cuda) >= _FIRST_FOR_BLACKWELL else "12.6"
    compiled = COMPILED_FOR[listed_build].get(processor, ())
    return any(target // 10 == card.capability // 10 and target <= card.capability for target in compiled)
