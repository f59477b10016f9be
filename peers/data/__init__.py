"""Training data: file formats, the policy's choice of files, tokenizers, token shards and batches."""
