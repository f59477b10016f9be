"""Extracts the text that the reader of a PDF sees, in reading order. Begin with `reader.py`."""

from peers.documents.pdf.reader import PdfReader, pdf_text

__all__ = ["PdfReader", "pdf_text"]
