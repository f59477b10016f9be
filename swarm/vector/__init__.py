"""The arithmetic on flat float32 vectors: chunks, codecs, masks, weights, digests and the outer step.

This package sends nothing and keeps no files. Results on which all peers must agree have the same bits on every CPU.
Read `grid.py` first, which has the legend of shape letters, then `codec_base.py`.
"""
