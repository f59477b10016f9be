"""Remembers the name of `join --name`, and tells the volunteer what the run's public page will show."""

from pathlib import Path

from swarm import names
from swarm.errors import UsageError
from swarm.storage.disk import replace_file


def typed_name(text: str | None) -> str | None:
    """The name that --name gives; empty to withdraw one. Raises UsageError."""
    name = None if text is None else names.tidied(text)
    if name is not None and (fault := names.fault_of(name)) is not None:
        raise UsageError(f"--name {fault}: type another name")
    return name


def remember(state: Path, text: str | None) -> None:
    """Keeps a typed name for this start and all later ones. Raises StateError."""
    if (name := typed_name(text)) is not None:
        replace_file(state / names.NAME_FILE, [name.encode()])


def told(state: Path, text: str | None, me: str) -> list[str]:
    """The line for the volunteer, before the question."""
    name, short = names.remembered(state) if text is None else typed_name(text), me[-names.SHORT_ID :]
    if name:
        return [
            f'public: the name "{name}", the id {short}, your country and your credit; --name "" withdraws the name'
        ]
    return [f"public: the id {short}, your country and your credit; --name TEXT adds a name"]
