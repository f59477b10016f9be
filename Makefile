# CI runs `check`, `docs`, `test`, `processes` and `newest`. Every target sets up what it needs, from a bare clone.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
export OMP_NUM_THREADS ?= 1
export TAPESTRY_DEDICATED ?= 1
# Order in sets of names decides who is told first: fixed, a failure in virtual time is the same the next time.
export PYTHONHASHSEED ?= 0
# Tests start hundreds of processes, and each would compile the sources anew.
unexport PYTHONDONTWRITEBYTECODE

# Three workers keep two cores busy, since tests of processes also wait. The tests of a file share its fixtures.
WORKERS ?= 3
PYTEST := $(BIN)/pytest -n $(WORKERS) --dist loadfile --no-loadscope-reorder
MARKED := not long and not lab
PIP := $(BIN)/pip install --quiet --no-compile --constraint constraints.txt
# pip would compile on one core, also the libraries' own tests and hundreds of unused models.
# Some files are for other Pythons, and fail.
COMPILE := $(BIN)/python -W ignore -m compileall -qq -x '/tests/|/transformers/models/(?!auto/)' $(VENV)/lib
# A target is listed by the comment behind it: `##` by `make help`, `#:` by `make lab`.
listed = awk -F ':.* \#$(1) ' '/^[a-z_]+:/ && NF == 2 { printf "  %-11s %s\n", $$1, $$2 }' Makefile
# Only the command line names a suite: some systems have NAME in their environment.
NAME :=
SUITES := $(shell $(call listed,:) | awk '{ print $$1 }')

.PHONY: help setup check test processes newest reference docs demo bench gpu wheel released clean lab $(SUITES)

setup: $(READY) ## installs Tapestry and its tools into .venv
	@$(BIN)/python -m compileall -q swarm peers bootstrap benchmarks

$(READY): pyproject.toml constraints.txt $(wildcard swarm/vector/*.[ch])
	@$(PYTHON) -c 'import sys; sys.exit(0 if (3, 11) <= sys.version_info < (3, 15) else "Tapestry needs Python 3.11 to 3.14: make PYTHON=python3.12 setup")'
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV) || { echo "venv is missing: apt-get install python3-venv"; exit 1; }
	@echo "setting up $(VENV) (a few minutes, once)"
	@rm -f swarm/vector/_*.so
	$(PIP) setuptools torch==2.13.0
	$(COMPILE) & $(PIP) --no-build-isolation --editable '.[dev]' && wait
	@$(COMPILE) -j 0 || true
	@touch $@

help:
	@$(call listed,#)

check: setup ## ruff, pyright and import-linter
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/pyright
	$(BIN)/pyright --project pyright-windows.json
	$(BIN)/lint-imports

test: setup ## unit, simulated and compatibility tests, and one swarm of real processes
	$(PYTEST) -m "$(MARKED)"

processes: setup ## the other tests of real processes, and the long cases that `test` leaves out
	$(PYTEST) -m "long and not lab"

# The newest torch that users can get hides the one in .venv, whose other packages are found behind it.
.cache/cuda/.ready: tests/lab/cuda/requirements.txt | $(READY)
	$(BIN)/python -m venv --clear --without-pip $(@D)
	$(BIN)/uv pip install --quiet --no-cache --python $(@D) --requirement $<
	echo "import site; site.addsitedir('$$(echo "$(CURDIR)"/$(VENV)/lib/*/site-packages)')" > $$(echo $(@D)/lib/*/site-packages)/tapestry.pth
	@touch $@

newest: setup .cache/cuda/.ready ## the training tests again, with the newest torch that users can get (6 GB of disk)
	.cache/cuda/bin/python -m pytest -n 2 -m "$(MARKED)" tests/unit/diloco tests/unit/peers/training tests/unit/peers/models

reference: setup ## regenerates docs/reference and the README's figures from the code and the result files
	$(BIN)/python -m tests.reference

# MkDocs gets an environment of its own, so that `make setup` does not grow and the site needs no torch.
.cache/docs/.ready: docs/site/requirements.txt
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --no-compile --no-deps --requirement $<
	@touch $@

docs: .cache/docs/.ready ## builds the manual as a site in out/site, and checks its links
	.cache/docs/bin/mkdocs build --strict
	@echo "To read it: $(PYTHON) -m http.server --bind 127.0.0.1 --directory out/site"

demo: setup ## three regions train one shared model on this machine
	$(BIN)/tapestry demo --out out/demo

bench: setup ## our all-reduce beside hivemind's and gloo's, in one run
	$(BIN)/tapestry bench allreduce --peers 4 --mb 128 --baseline hivemind --baseline gloo
	$(BIN)/tapestry bench quantise

gpu: setup ## what only an accelerator can show, as one JSON file (ten minutes at most)
	$(BIN)/python -m tests.lab.gpu

wheel: setup ## builds the wheel for Windows into dist (needs MinGW and micromamba)
	$(BIN)/python -m scripts.windows_wheel

released: setup ## at a release: stores what it writes, offers and sends, for the tests of later ones (a few minutes)
	$(BIN)/python -m tests.compat.released
	$(BIN)/python -m tests.compat.released.write_runs
	$(BIN)/python -m tests.compat.programs $$(git rev-parse --short=7 HEAD)
	$(BIN)/python -m tests.compat.growing

clean: ## removes what the targets made, except the cache of texts
	rm -rf $(VENV) swarm/vector/_*.so out .pytest_cache .ruff_cache .hypothesis build dist *.egg-info

lab: $(filter $(SUITES) gpu,$(NAME)) ## NAME=suite runs a suite that is too long for CI; without NAME, lists them
	@$(if $(NAME),,echo "make lab NAME=..."; $(call listed,:))
	@$(if $(filter-out $(SUITES) gpu,$(NAME)),echo "there is no lab suite '$(NAME)'; these exist: $(SUITES)" >&2; exit 2)

cases: setup #: the seeds, sizes and variants of tests that CI leaves out
	$(PYTEST) -m lab

properties: setup #: property and fuzz tests with three times the examples, and a new seed
	TAPESTRY_THOROUGH=1 $(PYTEST) -m hypothesis

timing: setup #: bars on wall-clock time: joining, stopping, shaped links (needs a quiet machine)
	$(BIN)/pytest tests/lab/timing.py

spec: setup #: Spin checks the models of the voting, and refutes them with one rule removed (a minute; needs Debian's spin)
	$(BIN)/pytest tests/lab/spec/verdicts.py

chaos: setup #: 10,000 random fault schedules on the in-memory network, on all cores (six hours of one)
	$(BIN)/python -m tests.simulated.chaos.schedules --count 10000 --processes $$(nproc)

clocked: setup #: 2,000 random fault schedules with rounds that are due after seconds, on all cores (an hour of one)
	$(BIN)/python -m tests.simulated.chaos.schedules --seed 10000000 --count 2000 --processes $$(nproc)

anyrules: setup #: 3,000 schedules under any due rule and quorum, with secure sums and rollbacks
	$(BIN)/python -m tests.simulated.chaos.schedules --seed 20000000 --count 3000 --processes $$(nproc)
	$(BIN)/python -m tests.simulated.chaos.schedules --seed 40000000 --count 1000 --processes $$(nproc)

grouped: setup #: 100 schedules with dropouts in every phase of secure sums in groups (six CPU minutes)
	$(BIN)/python -m tests.simulated.chaos.schedules --seed 70000000 --count 100 --processes $$(nproc) \
		--summary benchmarks/results/faults/grouped.json

threads: setup #: 300 schedules in which worker threads are late at random
	$(BIN)/python -m tests.simulated.chaos.schedules --seed 50000000 --count 300 --processes $$(nproc)

arbitrary: setup #: 1,000 schedules with one arbitrary member of four or more, and 223 with a witness (40 CPU minutes)
	$(BIN)/python -m tests.simulated.chaos.schedules --seed 60000000 --count 1223 --processes $$(nproc) \
		--summary benchmarks/results/faults/arbitrary.json

upgraded: setup #: 300 schedules that begin from stored states of 0.8 and 0.9
	$(BIN)/python -m tests.simulated.chaos.schedules --seed 30000000 --count 300 --processes $$(nproc)

age: setup #: a newcomer and a restart on 26,000 signed records, with compact entries and with signed joins (3 GB of disk)
	$(BIN)/python -m tests.lab.age --out benchmarks/results/home/age.json
	$(BIN)/python -m tests.lab.age --joins --out benchmarks/results/home/age-joins.json

sigkills: setup #: real peers, a random process killed every ten seconds
	$(BIN)/python -m tests.lab.sigkills --count 100

soak: setup #: real peers for ten minutes, somebody joining or killed every second
	$(BIN)/python -m tests.lab.soak --minutes 10

partitions: setup #: a real swarm of five on two sides of a cable that is cut for several rounds
	$(BIN)/python -m tests.lab.partitions

fulldisk: setup #: a trainer and auxiliary peers whose disks fill up in the middle of their rounds, in a mount namespace
	$(BIN)/python -m tests.lab.fulldisk

streamed: setup #: a whole peer on a simulated card that holds a quarter of the weights (six minutes of one core)
	$(BIN)/python -m tests.lab.streamed --out benchmarks/results/rungs/simulated-device.json

game: setup #: a game takes half of a peer's simulated card, and later only its time; the peer returns (five minutes)
	$(BIN)/python -m tests.lab.game --out benchmarks/results/rungs/game.json

rollback: setup #: the public run of `bench home` goes back, and 48 PCs download the old state at once (two minutes)
	$(BIN)/python -m tests.lab.rollback > benchmarks/results/home/rollback.json

straggler: setup #: what one PC's slow link costs the others, in virtual time (five minutes)
	$(BIN)/python -m tests.lab.straggler > benchmarks/results/home/straggler.json

thousand: setup #: ten rounds of 1,000 home PCs on shared uplinks, in virtual time (ten minutes of one core)
	$(BIN)/python -m tests.lab.thousand --out benchmarks/results/home/thousand.json

members: setup #: consortia of clusters in virtual time, with the secure sums of 0.10 and of today (a quarter of an hour)
	for rules in 0.10 today; do for size in 70b 235b; do \
		$(BIN)/tapestry bench home --members 5 --secure --parameters $$size --days 0.05 --rules $$rules \
			--out benchmarks/results/consortium/$$rules/$$size || exit; \
	done; done
	$(BIN)/tapestry bench home --members 30 --secure --failure-share 0.02 --rounds 9 --rules 0.10 --out benchmarks/results/consortium/0.10/failures
	$(BIN)/tapestry bench home --members 30 --secure --failure-share 0.02 --rounds 17 --out benchmarks/results/consortium/today/failures
	$(BIN)/tapestry bench home --members 64 --secure --rounds 3 --out benchmarks/results/consortium/today/large

epochs: setup #: the text that unequal peers leave unread in an epoch, in virtual time (a minute)
	$(BIN)/python -m tests.lab.epochs

simulate: setup #: 200 peers in four regions under churn, with a majority and rounds by steps, in virtual time
	$(BIN)/python -m tests.simulated.scale

# torchtitan pins an older `datasets` than Tapestry does, so it gets an environment of its own.
.cache/titan/.ready: tests/lab/titan/requirements.txt
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --no-compile torch==2.13.0 --requirement $<
	@touch $@

titan: setup .cache/titan/.ready #: torchtitan jobs of many meshes: exact hand-overs, and the losses of transformers
	@mkdir -p benchmarks/results/cluster
	$(BIN)/python -m tests.lab.titan --out benchmarks/results/cluster/titan.json

cluster: setup .cache/titan/.ready #: a consortium of three clusters in network namespaces, a requeued job, and fifty kills (20 minutes)
	for part in quality requeue fragments; do $(BIN)/python -m tests.lab.cluster.consortium $$part --out benchmarks/results/cluster/$$part.json || exit; done
	$(BIN)/python -m tests.lab.cluster.kills --out benchmarks/results/cluster/kills.json

cuda: setup .cache/cuda/.ready #: all memory modes and adapters on fake CUDA tensors, their kernels, and predicted speeds (no GPU; 6 GB of disk)
	.cache/cuda/bin/python -m tests.lab.cuda --out benchmarks/results/rungs/cuda.json

nodes: setup #: real nodes with 2 B parameters beside doctor's prediction, and with 56,051 chunks a round (23 GB, 60 GB of disk)
	for part in nodes chunks; do $(BIN)/python -m tests.lab.cluster.$$part --out benchmarks/results/cluster/$$part.json || exit; done

floor: setup #: a round's native loops alone, beside the whole round, release 0.9 and hivemind (four minutes, 18 GB)
	$(BIN)/python -m tests.lab.round_floor --out benchmarks/results/floor.json

wan: setup #: the engine on slow, unequal and bordered links, in network namespaces
	$(BIN)/tapestry bench wan

lossy: setup #: a lane at 150 ms and 1 % loss, with BBR and without, in network namespaces (ten minutes)
	$(BIN)/python -m tests.lab.lossy --out benchmarks/results/home/lossy.json

nat: setup #: peers behind NATs and firewalls, port forwarding and IPv6, in network namespaces
	$(BIN)/python -m tests.lab.nat
	$(BIN)/python -m tests.lab.one_port

python: setup #: `make setup` in a fresh clone on Python 3.14, then real peers, an export and tests there (10 GB of disk)
	$(BIN)/python -m tests.lab.python --version 3.14 --out benchmarks/results/systems/python-3.14.json

install: setup #: the README's install line with the newest allowed libraries, then its consortium example and the training tests (twenty minutes)
	$(BIN)/python -m tests.lab.install --out benchmarks/results/systems/install.json

windows: setup #: the Windows wheel under Wine: its kernels, its tests, and 200 rounds with kills beside Linux peers (needs Wine and MinGW)
	$(BIN)/python -m tests.lab.windows --out benchmarks/results/systems/windows

service: setup #: a new user's two lines from the page to a service, with kills, a reboot and an upgrade, in a container
	$(BIN)/python -m tests.lab.service --out benchmarks/results/systems/service.json

proxy: setup #: peers whose only way out is squid, to port 443, beside dialable ones and NAT, in network namespaces
	$(BIN)/python -m tests.lab.proxy --out benchmarks/results/home/proxy.json

billion: setup #: 1 B parameters are founded, trained in 10 GB beside a server with 2 GB, and exported (40 GB of disk)
	$(BIN)/python -m tests.lab.billion --out benchmarks/results/rungs/billion.json

rung_sizes: setup #: open models on the lean and streamed modes by torch's memory tracker (seven minutes)
	$(BIN)/python -m tests.lab.sizes.rungs --out benchmarks/results/rungs/sizes.json

sizes: setup #: predicted GPU memory in float32 beside torch's memory tracker, on fake tensors (a minute)
	$(BIN)/python -m tests.lab.sizes --out benchmarks/results/sizes.json

frozen: setup #: an 8 B llama's adapter by the memory tracker, and real peaks at two smaller sizes (ten minutes, 6 GB)
	$(BIN)/python -m tests.lab.adapter_memory --out benchmarks/results/adapters/memory.json

packing: setup #: `corpus pack` beside the tokenizer's own batch speed, and its peak memory at 100 MB and 1 GB (a quarter of an hour)
	$(BIN)/python -m tests.lab.packing --out benchmarks/results/packing.json
	$(BIN)/python -m tests.lab.packing.conversations --out benchmarks/results/adapters/conversations.json
	$(BIN)/python -m tests.lab.packing.growth --out benchmarks/results/packing-growth.json

documents: setup #: the words and hidden secrets that are read from PDF, DOCX, HTML and mail (needs LibreOffice, Chromium and Noto fonts)
	$(BIN)/python -m tests.lab.documents --out benchmarks/results/documents.json

canaries: setup #: planted text, a local parameter and forbidden scores are looked for in all that leaves, and the text in the model
	$(BIN)/python -m tests.lab.canaries

ecosystem: setup #: a Trainer, an Accelerate loop, an adopted checkpoint and metrics services, with real peers (about ten minutes)
	$(BIN)/python -m tests.lab.ecosystem

steering: setup #: with real peers, the founder bans a faulty owner, rolls a ruinous rate back, finishes and exports
	$(BIN)/python -m tests.lab.steering --out benchmarks/results/home/steering.json

friends: setup #: a server with one open port and three PCs behind NAT take turns on pythia-14m; the founder exports one model
	$(BIN)/python -m tests.lab.friends --out benchmarks/results/home/friends.json

quote: setup #: the quotes of the founder's tutorial, a real volunteer's traffic, and the loss with extended rounds (a quarter of an hour)
	$(BIN)/python -m tests.lab.quote.quotes > benchmarks/results/quote/quotes.json
	$(BIN)/python -m tests.lab.quote.real --tokens 40k > benchmarks/results/quote/real.json
	$(BIN)/python -m tests.lab.quote.loss > benchmarks/results/quote/loss.json

life: setup #: a consortium on separate hosts loses a disk and a key, moves its server, withdraws data, retrains and finishes (twelve minutes)
	$(BIN)/python -m tests.lab.life --out benchmarks/results/consortium/life.json

race: setup #: four peers on shaped links race hivemind.Optimizer to a held-out loss, at two link speeds (twelve minutes)
	$(BIN)/python -m tests.lab.race --out benchmarks/results/race.json

consortium: setup #: the tutorial's run in a container, on Slurm and behind a proxy, beside plain peft (two hours of one core)
	$(BIN)/python -m tests.lab.consortium --pooled-batches 1 3 --out benchmarks/results/adapters/consortium.json

builds: setup #: each member's `build auto` after the tutorial's run, beside training alone (an hour and a half of one core)
	$(BIN)/python -m tests.lab.consortium.builds --out benchmarks/results/adapters/builds.json

rerankers: setup #: three sites tune a reranker alone, together, with local heads and on pooled data (twenty CPU minutes)
	$(BIN)/python -m tests.lab.rerankers --out benchmarks/results/adapters/rerankers.json

scoreboard: setup #: three real members, one of whom trains on shuffled text, and their dashboard in headless Chromium
	rm -rf out/scoreboard
	$(BIN)/python -m tests.lab.scoreboard --out benchmarks/results/consortium/scoreboard.json

scoring_time: setup #: the share of a trainer's time that held-out scores take (seven CPU minutes)
	$(BIN)/python -m tests.lab.scoring_time --out benchmarks/results/consortium/scoring-time.json

disk: setup #: real peers' growth on disk, writes and traffic, beside what `join` states and `bench home` simulates
	$(BIN)/python -m tests.lab.disk --out benchmarks/results/home/disk.json

continued: setup #: two real peers continue SmolLM2-135M-Instruct on German text; transformers and llama.cpp judge the export
	OMP_NUM_THREADS=$$(nproc) $(BIN)/python -m tests.lab.continued --out benchmarks/results/continued/smollm2-135m.json

languages: setup #: guards on real updates of honest peers with different languages, and of broken peers
	$(BIN)/python -m tests.lab.languages --out benchmarks/results/faults/guards-languages.json

factors: setup #: three members' LoRA adapters on pythia-14m: the mean of factors beside that of products (20 minutes)
	$(BIN)/python -m tests.lab.factors --out benchmarks/results/adapters/factors.json

founding: setup #: the peak memory of found and export with 1.2 B parameters; 15 GB of disk
	$(BIN)/python -m tests.lab.founding --out benchmarks/results/rungs/founding.json

merging: setup #: an adapter's merge: its peak memory at the widths of an 8 B model, and the loss from rounding
	$(BIN)/python -m tests.lab.merging --out benchmarks/results/adapters/merging.json

rungs: setup #: each memory mode's fall in held-out loss beside float32's, on small models; twenty CPU minutes
	$(BIN)/python -m tests.lab.rungs --out benchmarks/results/rungs/quality.json
	$(BIN)/python -m tests.lab.rungs --rungs "bf16 residual" --cases open deep deep-open --out benchmarks/results/rungs/residual.json

muon: setup #: guards and limits on real updates of Muon, from scratch and in several languages
	$(BIN)/python -m tests.lab.languages.muon --out benchmarks/results/faults/guards-muon.json

audits: setup #: four real trainers spot-check each other: their statistics, and the time and bytes that the checks take
	$(BIN)/python -m tests.lab.audits --out benchmarks/results/faults/audits.json
	$(BIN)/python -m tests.lab.audit_power --out benchmarks/results/faults/audit-power.json

claims: setup #: the held-out loss that honest peers of unequal speeds give up for bounded claims; ten CPU minutes
	$(BIN)/python -m tests.lab.claims --out benchmarks/results/faults/claims.json

forgeries: setup #: how soon a subtly forging owner is named, and whether an honest one is in 100,000 chunks; nine CPU minutes
	$(BIN)/python -m tests.lab.forgeries --out benchmarks/results/faults/forgeries.json

verification: setup #: what verified means and one tolerated fault add to the upload, and to a round's time beside release 0.10 (needs a quiet machine)
	$(BIN)/python -m tests.lab.verification.upload --out benchmarks/results/faults/verification-upload.json
	$(BIN)/python -m tests.lab.verification.round_time --out benchmarks/results/faults/verification-time.json

# Flower gets an environment of its own, because it is only a competitor.
.cache/flower/.ready: tests/lab/flower/requirements.txt | $(READY)
	$(BIN)/python -m venv --clear --without-pip $(@D)
	$(BIN)/uv pip install --quiet --python $(@D) --requirement $<
	@touch $@

secure_round: setup .cache/flower/.ready #: a secure round beside hivemind's unmasked averaging and Flower's SecAgg+ (ten minutes; needs a quiet machine)
	$(BIN)/tapestry bench allreduce --peers 4 --mb 128 --codec secagg8 --rounds 5 --repetitions 3 --baseline hivemind --json > .cache/4x128-secure.json
	mv .cache/4x128-secure.json benchmarks/results/allreduce/
	$(BIN)/python -m tests.lab.flower --python .cache/flower/bin/python --out benchmarks/results/flower.json

alarms: setup #: real held-out curves, healthy and damaged, for the test of the loss's alarms
	$(BIN)/python -m tests.lab.alarms --out benchmarks/results/faults/alarms.json

lengths: setup #: the limits on owners' means, on real updates of an honest run whose roster and rate change
	$(BIN)/python -m tests.lab.lengths --out benchmarks/results/faults/lengths.json

privacy: setup #: an adapter's held-out loss without differential privacy, and at epsilon 8, 3 and 1 (half an hour)
	$(BIN)/python -m tests.lab.privacy --out benchmarks/results/adapters/privacy.json

secure_loss: setup #: the held-out loss under secure sums in one byte, beside plain averaging and waiting; twenty CPU minutes
	$(BIN)/python -m tests.lab.secure_loss --out benchmarks/results/secure-loss.json

egress: setup #: bytes counted by network interfaces beside the ledgers, in network namespaces
	$(BIN)/python -m tests.lab.egress

scaling: setup #: the worth of swarms in long and short runs, and at ten times the parameters (many hours)
	$(BIN)/tapestry bench scaling --seed 1 --seed 2 --seed 3 --peers 8 --peers 32 --out benchmarks/results
	$(BIN)/tapestry bench scaling --seed 1 --seed 2 --seed 3 --peers 8 --rough --out benchmarks/results/rough
	$(BIN)/tapestry bench scaling --seed 1 --seed 2 --seed 3 --peers 1 --peers 8 --size short --out benchmarks/results/short
	$(BIN)/tapestry bench scaling --peers 8 --size long-large --out benchmarks/results/long-large

outer_steps: setup #: compares outer steps for new models, adopted models and adapters (half an hour of one core)
	for kind in scratch adopted adapter; do $(BIN)/python -m tests.lab.outer_steps $$kind --out benchmarks/results/outer || exit; done

curves: setup #: loss over 200 rounds of a real training, with broken peers and a larger model too (about an hour and a half)
	$(BIN)/tapestry bench curves --seeds 3 --rounds 200 --out benchmarks/results

screens: setup #: looks at the dashboard and the public page in headless Chromium and at the terminal view; takes the README's pictures
	$(BIN)/python -m tests.lab.screens --out docs/pictures

plainwords: setup #: a secure run of three loses a member: reads every screen, and the audit's page in headless Chromium
	rm -rf out/plainwords
	$(BIN)/python -m tests.lab.screens.consortium --folder out/plainwords

pilot: setup #: the pilot with every region's own model, to its end, and its page in headless Chromium
	$(BIN)/python -m tests.lab.pilot --out out/pilot
