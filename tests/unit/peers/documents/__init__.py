"""Tests of the readers of PDF, DOCX, HTML, EPUB and mail."""
