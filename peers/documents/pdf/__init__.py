"""Extracts the text that the reader of a PDF sees, in reading order. Begin with `reader.py`."""

from peers.documents.pdf.reader import pdf_text

__all__ = ["pdf_text"]
