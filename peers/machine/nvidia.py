"""Asks NVIDIA's driver for its cards and their load, and chooses the CUDA build of torch for them. Imports no torch."""

import os
import platform
import re
import shutil
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from peers.machine import torch_builds

COMPILED_FOR: dict[str, dict[str, set[int]]] = {
    "13.0": {"x86_64": {75, 80, 86, 90, 100, 120}, "aarch64": {80, 90, 100, 110, 120}},
    "12.6": {"x86_64": {50, 60, 70, 75, 80, 86, 90}, "aarch64": {80, 90}},
}
"""Compute capabilities in torch's stable CUDA builds, the preferred one first; 75 is 7.5. A test holds them."""
USUAL_CUDA = "13.0"
"""That of PyPI's build."""
_JETSONS = frozenset({53, 62, 72, 87, 101})
"""These chips do not run the code for other cards of their generation."""
_LEAST_DRIVER = {"12": 525, "13": 580}
"""By the major version of CUDA."""
BEST_DRIVER = 580
"""The only series that runs both builds and every card that they have code for: later ones drop all before Turing."""
_TURING = 75

_LIMIT_S = 10.0
_LONGEST_TEXT = 160
_TORCH_WARNING = re.compile(r"Found GPU\d+ (.+?) which is of compute capability \(CC\) (\d+\.\d)")


@dataclass(frozen=True)
class Card:
    name: str
    capability: int | None
    """None if the driver is too old to tell."""
    uuid: str = ""

    def __str__(self) -> str:
        return self.name if self.capability is None else f"{self.name} (compute capability {self.capability / 10})"


@dataclass(frozen=True)
class Driver:
    """The answers of NVIDIA's driver; all empty on a machine without one."""

    series: int | None = None
    """580 for version 580.65.06."""
    cards: tuple[Card, ...] = ()
    failure: str = ""
    """Continues a sentence that begins with "nvidia-smi"."""


@dataclass(frozen=True)
class Load:
    used_bytes: int
    free_bytes: int
    busy_percent: int
    """Of other programs than the trainer; 0 if unknown."""


def loads(*, has_trainer: bool) -> list[Load]:
    """Of each visible card; empty if the driver does not tell."""
    visible, rows, drawing = os.environ.get("CUDA_VISIBLE_DEVICES"), list[str](), list[str]()
    program, chosen = _program(Path("/")) or "nvidia-smi", ("-i", visible) if visible else ()
    with suppress(OSError, subprocess.SubprocessError):
        rows = _query(program, "memory.used,memory.free,utilization.gpu", *chosen)
        if has_trainer:  # it keeps the card busy itself, but draws nothing. The columns: card, pid, type, percent
            drawing = re.findall(r"(?m)^\s*\d+\s+\d+\s+\S*G\s+(\d+)", _run(program, "pmon", "-c", "1", *chosen))
    found = (map(int, match.groups("0")) for row in rows if (match := re.match(r"(\d+) MiB, (\d+) MiB, (\d+)?", row)))
    return [Load(used << 20, free << 20, sum(map(int, drawing)) if has_trainer else busy) for used, free, busy in found]


def _program(root: Path) -> str | None:
    return shutil.which("nvidia-smi") or shutil.which("nvidia-smi", path=root / "usr/lib/wsl/lib")


def ask(root: Path, torch_said: str = "") -> Driver:
    """The driver's series and cards. Where nvidia-smi is missing or fails, /proc and torch's warnings tell a part."""
    program = _program(root)
    try:
        module = re.search(r"\s(\d{3,})\.\d+", (root / "proc/driver/nvidia/version").read_text())
    except OSError:
        module = None
    series = int(module[1]) if module else None
    try:
        told = _ask_program(program or "nvidia-smi") if program or series else Driver()
    except subprocess.TimeoutExpired:
        told = Driver(failure=f"does not answer within {_LIMIT_S:g} s")
    except subprocess.CalledProcessError as error:
        said = " ".join((error.stdout.strip() or error.stderr).split()) or f"exit status {error.returncode}"
        told = Driver(failure=f"fails: {said[:_LONGEST_TEXT]}")
    except OSError as error:
        told = Driver(failure=f"cannot be run: {error.strerror}")
    warned = tuple(Card(name, _capability(text)) for name, text in _TORCH_WARNING.findall(torch_said))
    return Driver(told.series or series, told.cards or warned, told.failure)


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
    startable = [cuda for cuda in fitting if (driver.series or BEST_DRIVER) >= _LEAST_DRIVER[cuda.partition(".")[0]]]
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


def _ask_program(program: str) -> Driver:
    try:
        rows = _query(program, "driver_version,uuid,name,compute_cap")
    except subprocess.CalledProcessError:  # old drivers do not know the last field
        rows = [f"{row}, unknown" for row in _query(program, "driver_version,uuid,name")]
    # Other lines are warnings, or "No devices were found".
    found = [match for row in rows if (match := re.fullmatch(r"(\d+)[\d.]*, (\S+), (.+), (.+)", row.strip()))]
    cards = tuple(Card(match[3], _capability(match[4]), match[2]) for match in found)
    return Driver(int(found[0][1]) if found else None, cards)


def _query(program: str, fields: str, *more: str) -> list[str]:
    return _run(program, f"--query-gpu={fields}", "--format=csv,noheader", *more).splitlines()


def _run(*words: str) -> str:
    return subprocess.run(words, capture_output=True, text=True, errors="replace", timeout=_LIMIT_S, check=True).stdout


def _capability(text: str) -> int | None:
    return int(text.replace(".", "")) if re.fullmatch(r"\d+\.\d", text) else None
