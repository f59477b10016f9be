"""A policy for a member's private text, and the description of that text which a trainer receives."""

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
    """Return what the supervisor of a peer with this data folder and state folder would hand to its trainer."""
    choice = select_data(data, None)
    fingerprints = data_used(data, choice.trained, state)
    files = tuple(DataFile.of(file) for file in choice.trained)
    return TrainerData(trained=files, rules=choice.rules, digest=digest_of(fingerprints))
