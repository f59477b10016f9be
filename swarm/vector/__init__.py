"""Arithmetic on flat float32 vectors: chunks, codecs, masks, weights, digests and the outer step.

This package sends nothing over the network, and writes only temporary files. Every result on which peers must agree has
the same bits on every CPU. Start with `grid.py`, which explains the shape suffixes, and then read `codec_base.py` for
quantisation and `chunk_store.py` for the ownership of memory.
"""
