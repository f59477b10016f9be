"""Three sites tune a reranker alone, together and on pooled data: `make lab NAME=rerankers`."""
