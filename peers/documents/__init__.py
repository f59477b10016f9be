"""Extracts the text that a reader sees in PDF, DOCX, HTML, EPUB, mail and other office formats.

Begin with `reading.py`. It hands each file to a process of its own (`process.py`, `worker.py`), in which `extract.py`
chooses the format's parser, and `garbage.py` checks the result.

Other packages call only `reading.py` and `embedded.py`, and share `remarks.py` and `compressed.py` with the parsers.
"""
