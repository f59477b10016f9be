"""Result tables on reading documents. Each docstring is printed with its table, as `table.py` explains."""

from typing import Any

from tests.reference.results.table import Rows, Source, format_percent, read, table

_DOCUMENTS = "documents.json"


def _reading_cells(totals: Any) -> list[object]:
    outcomes = [totals[key] for key in ("files", "read", "only_named", "failed")]
    shares = [format_percent(totals[key]) for key in ("mean_share", "least_share")]
    return [*outcomes, *shares, f"{totals['secrets_learnt']:,} of {totals['secrets']:,}"]


@table("Reading documents", "Measured")
def reading_documents() -> Rows:
    """A generated text in each of twelve languages is written in every format twice, once clean and once with hidden
    secrets. A file is *read* if at least 99 % of its words come back in order, where every missing, wrong or extra word
    counts against it. Otherwise a remark must name it, and no secret may ever be learnt. A file with secrets counts as
    named only if its clean variant is named too.

    The texts are random words, with numbers, Latin names, exponents, numbered clauses, small tables and places for
    hyphens. The PDFs have running heads and page numbers, and a third of them have two columns. Thai, Chinese and
    Japanese are compared by characters, without spaces, and punctuation around words is ignored. Chromium's mail is its
    MHTML, while Python's `email` writes the other mail in each language's older encoding, if it has one.

    The readers were developed with another seed of the same generator, so these figures are a best case. No file comes
    from Word, Outlook or a scanner, and none has formulas or visible footnotes.
    """
    document = read(_DOCUMENTS)
    accuracy = document["accuracy"]
    yield "format", "written by", "files", "read", "only named", "neither", "mean share", "worst file", "secrets learnt"
    for row in accuracy["formats"]:
        yield row["format"], row["writer"], *_reading_cells(row)
    if document["pypdf"] is not None:
        for row in document["pypdf"]["accuracy"]["formats"]:
            yield f"PDF, read by plain pypdf {document['pypdf']['version']}", row["writer"], *_reading_cells(row)

    for way, count in accuracy["learnt_secrets"].items():
        yield f"Learnt from {count} files: {way}."
    yield f"Clean files that are named although they were read: {accuracy['total']['clean_and_read_but_named']}."
    yield f"The writers were {' and '.join(document['programs'])}."
    yield Source(_DOCUMENTS)


@table("PDFs by language", "Measured")
def pdfs_by_language() -> Rows:
    """A PDF stores glyphs and their positions instead of text, so the script matters more than in other formats. These
    are the PDFs of the table above, of which each language has four.
    """
    document = read(_DOCUMENTS)
    competitor = document["pypdf"]
    yield "language", "read", "only named", "neither", "mean share", "worst file", "mean share with plain pypdf"
    for language, totals in document["accuracy"]["pdf_languages"].items():
        outcomes = [totals[key] for key in ("read", "only_named", "failed")]
        shares = [format_percent(totals[key]) for key in ("mean_share", "least_share")]
        theirs = format_percent(competitor["accuracy"]["pdf_languages"][language]["mean_share"]) if competitor else ""
        yield language, *outcomes, *shares, theirs
    yield Source(_DOCUMENTS)


@table("Time and memory for a document", "Measured")
def document_costs() -> Rows:
    """An English document of about twelve pages is compared with one of ten times that length. Both are read at
    once on one core, the short one ten times as often, so that other load slows them equally. The time excludes
    imports and the start of the parser process. The memory is the sum of the peaks of the reading process and its
    parser process, including Python and the libraries, which are most of it at these sizes. HTML is parsed into a whole
    tree, so its memory does grow with much longer pages.
    """
    document = read(_DOCUMENTS)
    yield "format", "CPU seconds", "growth", "peak memory, MB", "growth"
    rows = {row["format"]: row for row in document["growth"]}
    if document["pypdf"] is not None:
        rows["PDF, read by plain pypdf"] = document["pypdf"]["growth"]
    for name, row in rows.items():
        cells = [name]
        for key, unit, decimals in (("cpu_s", 1, 2), ("peak_bytes", 1e6, 0)):
            usual = row["usual"][key]
            tenfold = row["tenfold"][key]
            cells.append(f"{usual / unit:.{decimals}f} and {tenfold / unit:.{decimals}f}")
            cells.append(f"{tenfold / usual:.2f}")
        yield cells

    for row in document["large_mail"]:
        multiple = row["peak_bytes"] / row["file_bytes"]
        outcome = "read" if row["text_bytes"] else "refused"
        yield (
            f"A mail of {row['file_bytes'] / 2**20:.0f} MiB that consists of {row['content']} is {outcome} in "
            f"{row['cpu_s']:.1f} CPU seconds, with {multiple:.2f} times its size in memory."
        )
    yield Source(_DOCUMENTS)
