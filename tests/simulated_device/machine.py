"""Describes a machine's simulated cards, and installs them as an out-of-tree backend of torch for child processes."""

import json
import os
import shutil
import struct
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Self

KIND = "sim"
RESERVATION_FILE_PREFIX = "simulated-card-"
"""Each process holds a deleted file of this name, with the number of bytes that it has reserved."""
_PACKAGE = "simulated_device"
_CARDS = "cards.json"
_TAKEN = "taken"
"""The file that says, with one `_COUNT` for each card, how many bytes other programs hold."""
_COUNT = struct.Struct("q")
BROKEN = -1
"""In place of the bytes that other programs hold, this means that the driver has stopped working."""


@dataclass(frozen=True, kw_only=True)
class Card:
    """The properties of one simulated GPU."""

    name: str = "Simulated GPU"
    memory_bytes: int = 2**33
    precisions: Sequence[str] = ("bf16", "fp16")
    """Besides float32."""
    slow_precisions: Sequence[str] = ()
    """Those of them in which it multiplies slower than in float32."""
    has_float64: bool = True
    pinnable_bytes: int = 2**30
    """The host memory that its driver pins for one process."""


class Machine:
    """Cards that every process with `environment` finds, also in a trainer's sandbox."""

    def __init__(self, folder: Path, cards: Sequence[Card] = (Card(),), *, starts_like_cuda: bool = False) -> None:
        """Writes `folder/site-packages`, which the processes must be able to read.

        Args:
            starts_like_cuda: the driver takes CUDA's first steps when it is first used, and fails without them.
        """
        self._packages = folder.absolute() / "site-packages"
        package = self._packages / _PACKAGE
        about = self._packages / f"{_PACKAGE}-1.dist-info"
        shutil.copytree(Path(__file__).parent, package, ignore=shutil.ignore_patterns("__pycache__"))
        about.mkdir()
        (about / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {_PACKAGE}\nVersion: 1\n")
        (about / "entry_points.txt").write_text(f"[torch.backends]\n{KIND} = {_PACKAGE}.backend:install\n")
        self._starts_like_cuda = starts_like_cuda
        self.install_cards(cards)

    def install_cards(self, cards: Sequence[Card]) -> None:
        """Replace the cards by these free ones, for processes that start from now on."""
        package = self._packages / _PACKAGE
        described = {"cards": [asdict(card) for card in cards], "starts_like_cuda": self._starts_like_cuda}
        (package / _CARDS).write_text(json.dumps(described))
        (package / _TAKEN).write_bytes(bytes(_COUNT.size * len(cards)))

    @property
    def environment(self) -> dict[str, str]:
        """Variables to add to a process's environment."""
        paths = filter(None, (str(self._packages), os.environ.get("PYTHONPATH")))
        # Inductor has no code for this device, and takes many seconds to find that out.
        return {"PYTHONPATH": os.pathsep.join(paths), "TORCHDYNAMO_DISABLE": "1"}

    def fill(self, size_bytes: int, card: int = 0) -> None:
        """Let another program hold this much of a card's memory from now on. A size of 0 ends that program."""
        fill(self._packages / _PACKAGE, size_bytes, card)

    def break_driver(self) -> None:
        """Makes every allocation on the first card fail, as after a suspend, until `fill` is called."""
        self.fill(BROKEN)


def reserved_bytes(pid: int) -> int:
    """Return the card memory that a process has reserved, as a driver sees it from outside a sandbox."""
    with suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                if link.readlink().name.startswith(RESERVATION_FILE_PREFIX):
                    return int.from_bytes(link.read_bytes())
    return 0


def fill(package: Path, size_bytes: int, card: int) -> None:
    """Tell the processes that use the installed `package` how much of a card other programs hold."""
    with (package / _TAKEN).open("r+b") as file:  # in place: running processes have the file open
        os.pwrite(file.fileno(), _COUNT.pack(size_bytes), card * _COUNT.size)


@dataclass(frozen=True)
class Installed:
    """A `Machine` as its processes see it."""

    cards: Sequence[Card]
    starts_like_cuda: bool
    taken_fd: int

    @classmethod
    def here(cls) -> Self:
        """Read the description that `Machine` has written beside this installed copy of the package."""
        package = Path(__file__).parent
        described = json.loads((package / _CARDS).read_text())
        cards = [Card(**card) for card in described["cards"]]
        return cls(cards, described["starts_like_cuda"], os.open(package / _TAKEN, os.O_RDONLY))

    def taken_bytes(self, card: int) -> int:
        """The memory that other programs hold."""
        return _COUNT.unpack(os.pread(self.taken_fd, _COUNT.size, card * _COUNT.size))[0]
