"""Writes a verified statement in formats of other tools. Each document is validated before it is written.

    spdx         SPDX 3.0.1, AI and Dataset classes, JSON-LD (`spdx.py`)
    cyclonedx    CycloneDX 1.6 ML-BOM, JSON (`cyclonedx.py`)
    eu-summary   the public summary of training content under the EU's AI Act (`eu_summary.py`), Markdown or JSON

A document adds no facts to the statement. Missing facts are left out, or stated as not known.
"""

from collections.abc import Callable, Mapping
from pathlib import Path

from peers.provenance.dsse import read_statement
from peers.provenance.statement import Statement
from peers.provenance.subjects import check_folder
from peers.tools.lineage import cyclonedx, eu_summary, spdx
from peers.tools.lineage.verify import find_statement
from swarm.identity.peer_id import PeerId
from swarm.storage.disk import replace_file

FORMATS: Mapping[str, Callable[[Statement, PeerId], bytes]] = {
    "spdx": spdx.document,
    "cyclonedx": cyclonedx.document,
    "eu-summary": eu_summary.markdown,
}


def write_export(model: Path, out: Path, form: str) -> int:
    """Writes one document. Returns its length in bytes.

    Raises:
        UsageError: there is no statement at `model`, or a library that checks the format is not installed.
        LineageError: the statement does not hold, or the document breaks the rules of its format.
        StateError: the file cannot be written.
    """
    file, folder = find_statement(model)
    signer, statement = read_statement(file)
    if folder is not None:
        check_folder(folder, statement.subject)
    make = eu_summary.json_document if form == "eu-summary" and out.suffix == ".json" else FORMATS[form]
    data = make(statement, signer)
    replace_file(out, [data])
    return len(data)
