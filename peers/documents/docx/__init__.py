"""Extracts the text that a reader of a Word document sees. Begin with `document.py`, and then read `story.py`."""

from peers.documents.docx.document import docx_text

__all__ = ["docx_text"]
