"""Packs text into shards of tokens, and draws training batches from them.

`pack` implements `tapestry corpus pack`, and `own` packs a peer's own text when it starts. Both use `writing`, and
produce the files that `layout` and `manifest` describe. `importing` lets `pack` take tokens that Megatron has prepared.
`sampler` reads batches from some shards, and `provided` and `mixture` feed it the shards of a run's shared corpora.
`sample` reads the text that a peer holds out, which `pinning` keeps the same when the peer packs again.
"""
