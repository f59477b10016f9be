"""The lean memory mode, which trains all weights of a model in 7 bytes a parameter with AdamW, and in 6 with Muon.

    weights      bfloat16 and a correction byte     3 bytes     weights.py
    gradients    bfloat16                           2 bytes     stepping.py
    states       8 bits for each moment             2 or 1      moments.py, optimizer.py, muon.py

Norms, biases and other vectors stay float32. All arithmetic of a step is float32, on one piece at a time (stepping.py).
Its results are rounded stochastically (rounding.py). The streamed mode keeps the same tensors in host memory.

Without the correction byte, most steps at a rate of 3e-5 would be below half a unit of bfloat16. The optimizers are
plain torch operations because a compiled step, as in torchao, would need a compiler on every peer.
"""
