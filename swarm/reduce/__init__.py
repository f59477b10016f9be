"""The reduction: under one roster every peer gets the same mean of all updates, chunk by chunk.

`swarm.round` forms groups, decides and commits; this package does none of that. Read `reduction.py` first, then
`plan.py`, which says which peer owns which chunk. Each reduction sums updates either in the open or masked (`secure/`).
"""
