"""Keeps the module names of earlier releases working, for imports, `python -m` and the keys of `releases.json`.

Importing an old name returns the same module object as the new name. Our own code uses only the new names.
"""

import sys
from collections.abc import Mapping
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any, cast

MOVED = {
    "benchmarks.device.rungs": "benchmarks.device.memory_modes",
    "peers.accelerator": "peers.machine.accelerator",
    "peers.accumulation": "peers.training.accumulation",
    "peers.batches": "peers.data.batches",
    "peers.build": "peers.tools.build",
    "peers.build.limits": "peers.tools.build.quality_check",
    "peers.build.record": "peers.tools.build.manifest",
    "peers.checkpoint_score": "peers.privacy.extraction",
    "peers.cli.charter_options": "peers.founding.options",
    "peers.compiling": "peers.training.compiling",
    "peers.corpus": "peers.demo.text",
    "peers.corpus.text": "peers.demo.text.cleaning",
    "peers.dashboard": "peers.tools.dashboard",
    "peers.data.shards.mark": "peers.data.shards.position",
    "peers.demo.text.text": "peers.demo.text.cleaning",
    "peers.device": "peers.machine.device",
    "peers.doctor": "peers.tools.doctor",
    "peers.doctor.confinement": "peers.tools.doctor.sandbox",
    "peers.ecosystem": "peers.data.formats",
    "peers.export": "peers.tools.export",
    "peers.extraction": "peers.privacy.extraction",
    "peers.feed": "peers.training.feed",
    "peers.fingerprint": "peers.data.fingerprint",
    "peers.fit": "peers.machine.fit",
    "peers.foreman": "peers.training.launcher",
    "peers.harness": "peers.tools.eval_tasks",
    "peers.held_out": "peers.training.held_out",
    "peers.inner_loop": "peers.training.inner_loop",
    "peers.inner_optimizer": "peers.training.inner_optimizer",
    "peers.inner_state": "peers.training.state.inner_state",
    "peers.inside": "peers.machine.sandboxed",
    "peers.joining": "peers.running",
    "peers.joining.arrival": "peers.running.by_invite",
    "peers.joining.control": "peers.running.pausing",
    "peers.joining.given": "peers.running.totals",
    "peers.joining.outlook": "peers.running.by_invite",
    "peers.joining.place": "peers.running.state_folders",
    "peers.joining.shift": "peers.running.run",
    "peers.joint": "peers.training.parallel",
    "peers.learning_rate": "peers.training.learning_rate",
    "peers.leaving": "peers.tools.exit",
    "peers.lineage": "peers.tools.lineage",
    "peers.lineage.describing": "peers.tools.lineage.describe",
    "peers.lineage.dsse": "peers.provenance.dsse",
    "peers.lineage.mark": "peers.provenance.mark",
    "peers.lineage.measured": "peers.tools.lineage.measures",
    "peers.lineage.statement": "peers.provenance.statement",
    "peers.lineage.subjects": "peers.provenance.subjects",
    "peers.live": "peers.running.messages",
    "peers.loss": "peers.models.loss",
    "peers.model": "peers.models.model",
    "peers.models.state0_file": "peers.models.initial_state_file",
    "peers.needs": "peers.machine.needs",
    "peers.page": "peers.tools.page",
    "peers.room": "peers.machine.resources",
    "peers.running.waits": "peers.running.screen",
    "peers.scoring": "peers.models.scoring",
    "peers.scratch": "peers.machine.scratch",
    "peers.shards": "peers.data.shards",
    "peers.shards.mark": "peers.data.shards.position",
    "peers.shards.training": "peers.models.packing",
    "peers.sinks": "peers.running.configs",
    "peers.skipped_steps": "peers.training.inner_loop",
    "peers.supervisor": "peers.running.supervisor",
    "peers.taking_part": "peers.running.configs",
    "peers.tools.build.limits": "peers.tools.build.quality_check",
    "peers.tools.build.record": "peers.tools.build.manifest",
    "peers.tools.lineage.describing": "peers.tools.lineage.describe",
    "peers.tools.lineage.evidence": "peers.tools.lineage.withdrawal_evidence",
    "peers.tools.lineage.measured": "peers.tools.lineage.measures",
    "peers.trainer": "peers.training.trainer",
    "peers.usual_recipe": "peers.founding.hyperparameters",
    "peers.watch": "peers.tools.watch",
    "swarm.chain.electorate": "swarm.chain.voter_set",
    "swarm.chain.evidence": "swarm.chain.fault_proofs",
    "swarm.chain.seat": "swarm.chain.participant",
    "swarm.corpora.desk": "swarm.corpora.mailbox",
    "swarm.isolation": "swarm.sandbox",
    "swarm.net.circuit": "swarm.net.nat.circuit",
    "swarm.net.dialback": "swarm.net.nat.dialback",
    "swarm.net.kademlia": "swarm.net.dht.kademlia",
    "swarm.net.keeper": "swarm.net.dht.node",
    "swarm.net.lane": "swarm.net.tcp.lane",
    "swarm.net.lanes": "swarm.net.tcp.lanes",
    "swarm.net.lifeline": "swarm.platform.processes",
    "swarm.net.nearest": "swarm.net.dht.nearest",
    "swarm.net.pipe": "swarm.net.tcp.pipe",
    "swarm.net.port": "swarm.net.tcp.port",
    "swarm.net.punch": "swarm.net.nat.punch",
    "swarm.net.relay": "swarm.net.nat.relay",
    "swarm.net.relayed": "swarm.net.nat.relayed",
    "swarm.net.room": "swarm.net.dht.listing",
    "swarm.net.wire.audits": "swarm.net.wire.spot_checks",
    "swarm.node.address_book": "swarm.node.discovery.address_book",
    "swarm.node.given": "swarm.diloco.handle",
    "swarm.node.heap": "swarm.node.lifecycle.heap",
    "swarm.node.inner_steps": "swarm.diloco.inner_steps",
    "swarm.node.interrupts": "swarm.diloco.handle",
    "swarm.node.library": "swarm.diloco.library",
    "swarm.node.link": "swarm.node.training.link",
    "swarm.node.observed_chain": "swarm.observer.observed_chain",
    "swarm.node.observer": "swarm.observer.observer",
    "swarm.node.optimizer": "swarm.diloco.optimizer",
    "swarm.node.process": "swarm.node.lifecycle.process",
    "swarm.node.ranked_end": "swarm.diloco.ranked_end",
    "swarm.node.ranks": "swarm.diloco.ranks",
    "swarm.node.spending": "swarm.node.training.spending",
    "swarm.node.walls": "swarm.node.lifecycle.sandbox",
    "swarm.node.watcher": "swarm.observer.watcher",
    "swarm.node.work": "swarm.node.training.updates",
    "swarm.round.acceptor": "swarm.round.votes.acceptor",
    "swarm.round.aggregation": "swarm.round.schemes.aggregation",
    "swarm.round.contributing": "swarm.round.schemes.aggregation",
    "swarm.round.quality": "swarm.round.votes.quality",
    "swarm.round.settle": "swarm.round.schemes.residual",
    "swarm.round.shared_steps": "swarm.round.attempts.shared_steps",
    "swarm.round.successors": "swarm.round.replica",
    "swarm.round.verification": "swarm.round.checking.verification",
    "swarm.sovereignty.audit": "swarm.sovereignty.auditing.audit",
    "swarm.sovereignty.export": "swarm.sovereignty.auditing.export",
    "swarm.sovereignty.formats": "swarm.sovereignty.files.formats",
    "swarm.sovereignty.labelling": "swarm.sovereignty.files.labelling",
    "swarm.sovereignty.reconcile": "swarm.sovereignty.auditing.reconcile",
    "swarm.sovereignty.trained": "swarm.sovereignty.sessions",
    "swarm.sovereignty.withdrawal": "swarm.sovereignty.auditing.withdrawal",
    "swarm.state": "swarm.chain",
    "swarm.state.electorate": "swarm.chain.voter_set",
    "swarm.state.forks": "swarm.sync.forks",
    "swarm.state.head": "swarm.storage.head",
    "swarm.state.name_book": "swarm.storage.name_registry",
    "swarm.state.placement": "swarm.storage.placement",
    "swarm.state.seat": "swarm.chain.participant",
    "swarm.state.stated": "swarm.node.training.spending",
    "swarm.state.tensors": "swarm.storage.tensors",
    "swarm.storage.name_book": "swarm.storage.name_registry",
}
"""Maps the name of a module in an earlier release to its name today."""
MOVED_TYPES = {
    "peers.build.record.BuildRecord": "peers.tools.build.manifest.BuildManifest",
    "peers.tools.build.record.BuildRecord": "peers.tools.build.manifest.BuildManifest",
    "peers.build.record.CanaryScore": "peers.tools.build.scores.CanaryScore",
    "peers.build.record.Evaluation": "peers.tools.build.scores.Evaluation",
    "peers.build.record.LanguageScore": "peers.tools.build.scores.LanguageScore",
    "peers.build.record.TaskScore": "peers.tools.build.scores.TaskScore",
    "peers.build.record.Canaries": "peers.tools.build.settings.Canaries",
    "peers.build.record.Limits": "peers.tools.build.settings.Limits",
    "peers.build.record.Settings": "peers.tools.build.settings.Settings",
    "peers.build.record.TaskLimits": "peers.tools.build.settings.TaskLimits",
    "peers.build.record._Part": "peers.tools.build.settings.ManifestPart",
    "peers.tools.build.record.CanaryScore": "peers.tools.build.scores.CanaryScore",
    "peers.tools.build.record.Evaluation": "peers.tools.build.scores.Evaluation",
    "peers.tools.build.record.LanguageScore": "peers.tools.build.scores.LanguageScore",
    "peers.tools.build.record.TaskScore": "peers.tools.build.scores.TaskScore",
    "peers.tools.build.record.Canaries": "peers.tools.build.settings.Canaries",
    "peers.tools.build.record.Limits": "peers.tools.build.settings.Limits",
    "peers.tools.build.record.Settings": "peers.tools.build.settings.Settings",
    "peers.tools.build.record.TaskLimits": "peers.tools.build.settings.TaskLimits",
    "peers.tools.build.record._Part": "peers.tools.build.settings.ManifestPart",
    "peers.fingerprint._Known": "peers.data.fingerprint.Fingerprint",
    "peers.data.fingerprint._Known": "peers.data.fingerprint.Fingerprint",
    "swarm.charter.manifest.Adapter": "swarm.charter.model.Adapter",
    "swarm.charter.manifest.Model": "swarm.charter.model.Model",
    "swarm.sovereignty.signed.Receipt": "swarm.sovereignty.signed.FrameReceipt",
}
"""Stored types that moved or were renamed, while their old module stayed."""


def current_name(name: str, moved: Mapping[str, str] = MOVED | MOVED_TYPES) -> str:
    """Return the current dotted name of a module, or of something in it. The longest prefix in `moved` decides."""
    prefix = name
    while prefix and prefix not in moved:
        prefix = prefix.rpartition(".")[0]
    if not prefix:
        return name
    return moved[prefix] + name.removeprefix(prefix)


def install_aliases(moved: Mapping[str, str]) -> None:
    """Let this process import modules by their old names."""
    # This finder must come first, because Python's own would load the files of a renamed package a second time.
    sys.meta_path.insert(0, _Aliases(moved))


class _Aliases:
    """An import hook that finds and loads modules by their old names."""

    def __init__(self, moved: Mapping[str, str]) -> None:
        self._moved = moved

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        new_name = current_name(name, self._moved)
        if new_name == name:
            return None
        real_spec = find_spec(new_name)
        if real_spec is None:
            return None
        is_package = bool(real_spec.submodule_search_locations)
        return ModuleSpec(name, cast(Any, self), origin=real_spec.origin, is_package=is_package)

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(current_name(module.__name__, self._moved))

    def get_code(self, name: str) -> CodeType:
        """Return the code of the real module, for `python -m OLD_NAME`."""
        real_spec = cast(Any, find_spec(current_name(name, self._moved)))
        return real_spec.loader.get_code(real_spec.name)
