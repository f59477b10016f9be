"""Extracts the text of PDF, DOCX, HTML, EPUB and mail. Begin with `extract.py`."""
