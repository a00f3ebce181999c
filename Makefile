# SPDX-License-Identifier: Apache-2.0
# Thin on purpose: what each target does is written in scripts/.
.PHONY: help demo demo-rl demo-diffusion test test-gpu gpu-archive bench soak fuzz format lint check-all check-release dist docs clean

help:
	@echo "make demo       set up, then two islands fine-tune a small model on this machine"
	@echo "make demo-rl    set up, then reinforcement learning teaches that model to add"
	@echo "make demo-diffusion  set up, then two islands teach an image model a new look (MODEL=a real one)"
	@echo "make test       set up, then the linters and the quick tests, as in CI"
	@echo "make test-gpu   set up, then real launches on this machine's GPU (ARGS=names for some of them)"
	@echo "make gpu-archive  those tests and the GPU benchmark for a machine without a network, in dist/"
	@echo "make bench      the short benchmarks (BENCH=name for one of them)"
	@echo "make soak       what CI has no time for: more seeds (SEEDS=A..B), 200 disturbed runs, a longer run beside TRL"
	@echo "make fuzz       every fuzzer, at least ten million inputs together"
	@echo "make format     format the C++ and Python sources"
	@echo "make lint       formatters, linters and the rules of STYLE.md"
	@echo "make check-all  slow tests, sanitizers, clang-tidy, fuzzers (ARGS=--failed repeats the failures)"
	@echo "make check-release  clean installations, long training runs, the cloud lab, aarch64 (takes ARGS=--failed too)"
	@echo "make dist       a manylinux wheel and the source archive, in dist/"
	@echo "make docs       write the reference pages again from the program's help"
	@echo "make clean      remove build outputs (not the caches outside this folder)"

demo:
	@scripts/demo

demo-rl:
	@scripts/demo rl

demo-diffusion:
	@scripts/demo diffusion

test:
	@scripts/test $(ARGS)

test-gpu:
	@set -f; scripts/test-gpu $(ARGS)

gpu-archive:
	@scripts/setup build --quiet && .venv/bin/python scripts/gpu_archive.py

bench:
	@scripts/bench $(BENCH)

soak:
	@scripts/setup run --quiet && .venv/bin/yeto sim --seeds $(or $(SEEDS),10001..210000)
	@scripts/setup test --quiet && YETO_VERDICT_SEEDS=1..200 .venv/bin/pytest tests/results/test_publication.py -k random
	@scripts/bench sft -- --only parity

fuzz:
	@scripts/test --stages fuzz-inputs

format:
	@scripts/setup lint --quiet && .venv/bin/python scripts/lint.py --fix

lint:
	@scripts/setup lint --quiet && .venv/bin/python scripts/lint.py

check-all:
	@scripts/test --check-all $(ARGS)

check-release:
	@scripts/test --check-release $(ARGS)

dist:
	@scripts/setup build --no-build --quiet && .venv/bin/python scripts/dist.py

docs:
	@scripts/setup run --quiet && scripts/setup lint --quiet && .venv/bin/python scripts/reference.py --write

clean:
	rm -rf build dist bench/out .pytest_cache .mypy_cache .ruff_cache .hypothesis
