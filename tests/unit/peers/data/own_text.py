"""A member's own text with its policy."""

from pathlib import Path

from peers.data.choice import select_data
from peers.data.fingerprint import data_used, digest_of
from peers.data.gather import DataFile
from peers.data.handover import TrainerData

PRIVATE_TEXT_POLICY = """version = 2
[[dataset]]
name = "letters"
files = ["*.txt"]
label = "private"
residency = "DE"
licence = "unknown"
language = "de"
uses = ["shared-base"]
"""


def make_trainer_data(data: Path, state: Path) -> TrainerData:
    choice = select_data(data, None)
    used = data_used(data, choice.trained, state)
    return TrainerData(trained=tuple(map(DataFile.of, choice.trained)), rules=choice.rules, digest=digest_of(used))
