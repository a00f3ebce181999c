#!/bin/sh
# Does the Yeto on PATH still take what release 0.2.0 (commit 57f95b6) wrote and accepted?
# Needs Yeto's programs, a `python` with the extras `rl` and `diffusion`, and the sibling folders
# cdee151 and f520d8c. Works on a copy, and uses only loopback.
#   check.sh [CHECK...]    only these checks; the names stand at the beginning of the lines
# The last line is the verdict; exit 0 means PASS.
set -u
here=$(cd "$(dirname "$0")" && pwd)
fail() { echo "compat 57f95b6: FAIL ($1)"; exit 1; }
for program in yeto python; do
  command -v $program >/dev/null || fail "$program is not on PATH"
done
work=$(mktemp -d) || exit 1
unset YETO_RUNS_DIR YETO_CONTROL_STORE YETO_NOTIFY
export YETO_HOME="$work/home" HF_HUB_OFFLINE=1 OMP_NUM_THREADS=1 NO_COLOR=1 no_proxy=127.0.0.1
finish() {
  for run in gradients dpo experts images diffusion teacher program; do
    yeto down $run --force >/dev/null 2>&1
  done
  cd / && rm -rf "$work"
}
trap finish EXIT
trap 'exit 130' INT TERM
first=$here/../cdee151 second=$here/../f520d8c
cp -R "$here/." "$work" && chmod -R u+w "$work" && cd "$work" &&
  python -m tarfile -e "$first/frozen.tar.xz" first && mv first/model first/rows.jsonl . &&
  python -m tarfile -e "$second/frozen.tar.xz" second &&
  mv second/pipeline second/pictures second/prompts.jsonl . &&
  cp "$second/code/numpy_backend.py" code && python -m tarfile -e frozen.tar.xz ||
  fail "the set cannot be unpacked"
python check.py "$@"
