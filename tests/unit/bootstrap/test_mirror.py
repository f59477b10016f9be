"""A server copies the run's corpora from the other nodes that have them."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

from bootstrap.mirror import keep_mirroring
from swarm.corpora.giving import CorpusServer
from swarm.corpora.uploading import HostedCorpora
from swarm.sync.upload import unlimited_upload
from tests.simulated.swarm_helpers import in_virtual_time, wait_until
from tests.unit.corpora.corpus_swarm import CorpusSwarm, make_random_corpus


@in_virtual_time
async def test_corpus_is_copied_from_a_bootstrap_node_that_is_no_peer(tmp_path: Path) -> None:
    corpus = make_random_corpus(tmp_path / "source", 10)
    swarm = CorpusSwarm(corpus)
    server = CorpusServer(swarm.gate(), unlimited_upload(), swarm.log_lines.append)
    hosted = HostedCorpora(tmp_path / "hosted", server, lambda: swarm.run.rules, swarm.log_lines.append)
    # Only peers announce themselves, so the engine knows that node only as its way into the run.
    engine = Mock(announced=dict, caller=swarm.caller(), hosted=hosted, run_now=swarm.run, head=Mock(round=1))
    engine.ctx.peer.seeds = (await swarm.add_source(1, corpus),)

    mirroring = asyncio.create_task(keep_mirroring(engine, tmp_path, served=()))
    await wait_until(lambda: engine.ctx.sink.called)
    mirroring.cancel()

    assert "has all of corpus" in engine.ctx.sink.call_args.args[0].text
