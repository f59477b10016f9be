"""Compares the interface that a release has promised with today's. Additions are fine, and all else is a "break".

- Python names stay, with their bases and members. A new parameter has a default.
- Events stay, with types that let today's code read old logs, and old code read new ones.
- Policy files and recipes may contain whatever they could before, with the same defaults.
- Commands take what they took, under every spelling and with the same defaults.
- Exit codes are the same for the same mistakes.
- Printed JSON has the same fields, with the same kinds of values.

A "slot" is anything that takes a value: a parameter, a field, an argument or an option.
"""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from tests.compat.programs.type_text import accepts, can_read

# The remedies that a break's message suggests.
ALIAS = "keep the old name as a thin alias that warns"
BESIDE = "keep it beside what took its place; using it may warn"
AS_BEFORE = "give it a default that means what was done before"
WIDEN = "take all that was taken, and more if need be"
SPELLING = "keep it as one more spelling, or as a hidden option that warns"
SAME = "give what was given; what is new gets a name of its own"

Agrees = Callable[[str, str], bool]
"""Whether a promised type and the current one are compatible."""


@dataclass(frozen=True)
class Break:
    """One promise that is not kept."""

    place: str
    promised: str
    now: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.place}: {f'promised {self.promised}'.strip()}, now {self.now}; {self.remedy}"


def find_breaks(promised: dict[str, Any], now: dict[str, Any]) -> Iterator[Break]:
    """Yield every promise of a pinned file that today's code does not keep."""
    yield from _members("swarm.", promised["names"], now["names"])

    for title, section, agrees in (("event", "events", _reads_both), ("file", "files", _accepts)):
        for name, fields in promised[section].items():
            if name in now[section]:
                yield from _slots(f"{title} {name}: ", fields, now[section][name], agrees)
            else:
                yield Break(f"{title} {name}", "", "gone", ALIAS)

    for name, command in promised["commands"].items():
        yield from _command(f"tapestry {name}", command, now["commands"].get(name))

    for arguments, promised_code in promised["exit_codes"].items():
        code = now["exit_codes"].get(arguments)
        if code != promised_code:
            yield Break(f"tapestry {arguments}", f"exit code {promised_code}", str(code), "exit as before")

    yield from _printed(promised["printed"], now["printed"], now.get("failed", {}))


def _accepts(promised: str, now: str) -> bool:
    return accepts(now, promised)


def _reads_both(promised: str, now: str) -> bool:
    return accepts(now, promised) and can_read(promised, now)


def _members(owner: str, promised: dict[str, Any], now: dict[str, Any]) -> Iterator[Break]:
    """Yield the breaks among the functions, classes, attributes and properties of the library or of one class."""
    for name, old in promised.items():
        place = f"{owner}{name}"
        new = now.get(name)
        if new is None or new["kind"] != old["kind"]:
            yield Break(place, f"a {old['kind']}", "gone" if new is None else f"a {new['kind']}", ALIAS)
        elif old["kind"] == "function":
            yield from _slots(f"{place}: ", old["parameters"], new["parameters"], _accepts)
            yield from _result(place, old["returns"], new["returns"])
        elif old["kind"] == "value":
            yield from _result(place, old["type"], new["type"])
        else:
            for base in old["bases"]:
                if base not in new["bases"]:
                    yield Break(place, f"a {base}", "none", "derive it from that as before")
            yield from _members(f"{place}.", old["members"], new["members"])


def _result(place: str, promised: str, now: str) -> Iterator[Break]:
    if not can_read(promised, now):
        yield Break(place, promised, now, SAME)


def _slots(owner: str, promised: dict[str, Any], now: dict[str, Any], agrees: Agrees) -> Iterator[Break]:
    """Yield the breaks among parameters, fields or options."""
    for name, old in promised.items():
        if name in now:
            yield from _slot(f"{owner}{name}", old, now[name], agrees)
        else:
            yield Break(f"{owner}{name}", "", "gone", BESIDE)
    for name in sorted(now.keys() - promised.keys()):
        table = name.rpartition(".")[0].removesuffix("[]")
        is_in_new_table = bool(table) and table not in promised  # old files have no such table, so they need no default
        if "default" not in now[name] and not is_in_new_table:
            yield Break(f"{owner}{name}", "to work without it", "required", AS_BEFORE)


def _without_address(default: object) -> object:
    """Remove the memory address from a default such as "<Ranks object at 0x7f2a>", since every process has another."""
    return re.sub(r" at 0x[0-9a-f]+>", ">", default) if isinstance(default, str) else default


def _slot(place: str, old: dict[str, Any], new: dict[str, Any], agrees: Agrees) -> Iterator[Break]:
    """Yield the breaks in one slot's type, default, position, limits and environment variables."""
    if not agrees(old["type"], new["type"]):
        yield Break(place, old["type"], new["type"], WIDEN if agrees is _accepts else SAME)
    if "default" in old and "default" not in new:
        yield Break(place, "to work without it", "required", AS_BEFORE)
    elif (
        "default" in old and _without_address(old["default"]) != _without_address(new["default"]) and not _is_alias(new)
    ):
        yield Break(place, f"the default {old['default']!r}", repr(new["default"]), "give it the old default back")
    if old.get("position") != new.get("position") and "position" in old:
        yield Break(place, f"place {old['position']}", f"place {new.get('position')}", "put new parameters last")
    if old.get("repeats") and not new.get("repeats"):
        yield Break(place, "to be repeated", "taken only once", WIDEN)
    for limit, is_tighter in (("min", float.__gt__), ("max", float.__lt__)):
        if limit in new and (limit not in old or is_tighter(float(new[limit]), float(old[limit]))):
            yield Break(place, f"{limit} {old.get(limit, 'without limit')}", str(new[limit]), WIDEN)
    for variable in old.get("variables", ()):
        if variable not in new.get("variables", ()):
            yield Break(place, f"the variable {variable}", "gone", ALIAS)


def _is_alias(option: dict[str, Any]) -> bool:
    """Whether this is an old option that remains as a hidden alias of the one that has the default."""
    return option.get("hidden", False) and option["default"] is None


def _command(place: str, promised: dict[str, Any], now: dict[str, Any] | None) -> Iterator[Break]:
    if now is None:
        yield Break(place, "", "gone", "keep the old command, hidden, and let it warn and call the new one")
        return
    for position, old in enumerate(promised["arguments"]):
        if position < len(now["arguments"]):
            yield from _slot(f"{place} {old['name'].upper()}", old, now["arguments"][position], _accepts)
        else:
            yield Break(f"{place} {old['name'].upper()}", "", "gone", WIDEN)
    for new in now["arguments"][len(promised["arguments"]) :]:
        if "default" not in new:
            yield Break(f"{place} {new['name'].upper()}", "to work without it", "required", AS_BEFORE)
    yield from _options(place, promised["options"], now["options"])


def _options(place: str, promised: dict[str, Any], now: dict[str, Any]) -> Iterator[Break]:
    """Yield the breaks among a command's options, under every spelling that a user may type."""
    name_by_spelling: dict[str, str] = {}
    negations: set[str] = set()
    for name, option in now.items():
        name_by_spelling |= dict.fromkeys(_spellings(name, option), name)
        negations.update(option.get("off", ()))

    continued: set[str] = set()
    for name, old in promised.items():
        for spelling in _spellings(name, old):
            if spelling in name_by_spelling:
                current_name = name_by_spelling[spelling]
                continued.add(current_name)
                yield from _slot(f"{place} {spelling}", old, now[current_name], _accepts)
            else:
                yield Break(f"{place} {spelling}", "", "gone", SPELLING)
        for negation in old.get("off", ()):
            if negation not in negations:
                yield Break(f"{place} {negation}", "", "gone", SPELLING)

    for new_name in sorted(now.keys() - continued):
        if "default" not in now[new_name]:
            yield Break(f"{place} {new_name}", "to work without it", "required", AS_BEFORE)


def _spellings(name: str, option: dict[str, Any]) -> tuple[str, ...]:
    return (name, *option.get("also", ()))


def _printed(promised: dict[str, Any], now: dict[str, Any], failed: dict[str, str]) -> Iterator[Break]:
    """Yield the breaks in what commands print. `failed` has the errors of commands that printed no JSON."""
    old = _by_command(promised)
    new = _by_command(now)
    for command, fields in old.items():
        place = f"tapestry {command} --json"
        if command not in new:
            yield Break(place, "a document", failed.get(command, "none"), "print it as before")
            continue
        for path, kinds in fields.items():
            today = new[command].get(path)
            if today is None:
                yield Break(f"{place}: {path}", kinds, "gone", BESIDE)
            elif not _is_read(set(kinds.split(" | ")), set(today.split(" | "))):
                yield Break(f"{place}: {path}", kinds, today, SAME)


def _is_read(promised: set[str], now: set[str]) -> bool:
    """Whether readers of the promised kinds can read today's. A field that was always null only has to exist."""
    readable = promised | {"integer"} if "number" in promised else promised
    return now <= readable or (promised == {"null"} and "absent" not in now)


def _by_command(printed: dict[str, Any]) -> dict[str, Any]:
    """Split the entries that commands with the same output share, so that each command has its own."""
    return {command: fields for commands, fields in printed.items() for command in commands.split("; ")}
