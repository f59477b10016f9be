"""The training API, which is the part of DiLoCo that runs in the trainer's process.

`algorithm.py` shows the whole algorithm in one file, with all peers simulated in one process. A real training loop
calls `swarm.join` (`library.py`), wraps its optimizer with the resulting `Swarm` (`handle.py`), and then steps a
`SwarmOptimizer` (`optimizer.py`). The other modules serve that optimizer.
"""
