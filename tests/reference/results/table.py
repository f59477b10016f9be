"""Turns a function into a section of a page in docs/reference/results.

To add a table, decorate a generator with `@table` in the module of its subject. It yields the header, then the rows,
any notes as strings, and a `Source` for each result file. The first paragraph of its docstring introduces the table,
and further paragraphs follow the table. Tables appear in the order of their functions.

A table belongs here if it helps a user to decide something. It gives figures, including the unfavourable ones, and
leaves out our own targets and earlier releases.

*Result files* are the JSON files that benchmarks have written to benchmarks/results. In them, a `bar` is a target that
a figure should meet, and `like` names the open model whose shape was used.
"""

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from inspect import cleandoc
from typing import Any, Literal

from tests.paths import RESULTS
from tests.reference.markdown import Blocks, format_bullets, format_table

RESULTS_LINK = "../../../benchmarks/results"
"""The folder of the result files, relative to the generated pages."""
Basis = Literal["Measured", "Simulated", "Predicted", "Measured and predicted", "Measured, predicted and simulated"]
"""How the figures of a table were obtained."""


def read(name: str) -> Any:
    """Return the content of a result file."""
    return json.loads((RESULTS / name).read_bytes())


def list_results(pattern: str) -> list[str]:
    """Return the names of the result files that match a glob pattern."""
    return sorted(path.relative_to(RESULTS).as_posix() for path in RESULTS.glob(pattern))


def format_percent(share: float, decimals: int = 1) -> str:
    return f"{100 * share:.{decimals}f} %"


@dataclass(frozen=True)
class Source:
    """A result file on which a table is based. As text, it names the command, commit and machine that wrote it."""

    name: str
    command: str = ""
    """Only needed if the file does not record its command."""

    def __str__(self) -> str:
        document = read(self.name)
        machine = document["machine"]
        hardware = f"{machine['cpu'].replace('(R)', '')}, {machine['cores']} cores, load {machine['load_1m']:.1f}"
        command = self.command or document["command"]
        return f"`{command}` ([{self.name}]({RESULTS_LINK}/{self.name}), run at `{document['commit']}`; {hardware})"


Rows = Iterator[Sequence[object] | str | Source]
"""What the function of a table yields: the header, and then rows, notes and sources."""


@dataclass(frozen=True)
class Table:
    """A table of results, with the function that yields its content and whose docstring explains it."""

    title: str
    basis: Basis
    generate_rows: Callable[[], Rows]

    def generate_section(self) -> Blocks:
        introduction, _, details = cleandoc(self.generate_rows.__doc__).partition("\n\n")
        yield f"## {self.title}"
        yield introduction

        try:
            header, *items = self.generate_rows()
        except FileNotFoundError:
            yield "No result is committed for this benchmark."
            return
        rows = [item for item in items if not isinstance(item, str | Source)]
        notes = [item for item in items if isinstance(item, str)]
        sources = [item for item in items if isinstance(item, Source)]

        yield format_table(header, rows)
        yield format_bullets(notes)
        yield from self._cite(sources)
        yield details.replace("(RESULTS/", f"({RESULTS_LINK}/")

    def _cite(self, sources: list[Source]) -> Blocks:
        match sources:
            case []:
                assert self.basis == "Predicted", f"{self.title} names no result file"
                yield "**Predicted** by `make reference` from the formulas in this version of the code."
            case [source]:
                yield f"**{self.basis}** by {source}."
            case _:
                yield f"**{self.basis}** by:"
                yield "\n".join(f"- {source}" for source in sources)


def table(title: str, basis: Basis) -> Callable[[Callable[[], Rows]], Table]:
    """Return a decorator that turns a generator of rows into a `Table`."""
    return partial(Table, title, basis)
