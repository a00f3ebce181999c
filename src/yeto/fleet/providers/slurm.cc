// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/providers/slurm.h"

#include <algorithm>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/process.h"
#include "yeto/base/words.h"
#include "yeto/fleet/spec/slurm_options.h"

namespace yeto::fleet {
namespace {

constexpr std::string_view kJobPrefix = "yeto.";

// Slurm stores the environment of sbatch, and variables such as SQUEUE_PARTITION hide jobs, so its
// commands get only the listed ones.
constexpr const char* kSlurmPrelude = R"sh(
umask 077
files=${base:-$home/slurm}/$run; dir=$files/$name; me=$(id -u)
command -v sbatch >/dev/null ||
  eval "$(bash -lc 'echo; printf "export PATH=%q:\$PATH" "$PATH"
    [ -z "$SLURM_CONF" ] || printf " SLURM_CONF=%q" "$SLURM_CONF"' 2>/dev/null | tail -n 1)"
clean() {
  for key in PATH HOME USER LOGNAME LANG LD_LIBRARY_PATH PYTHONPATH YETO_HOME YETO_PYTHON HF_HOME \
      HF_HUB_CACHE HF_HUB_OFFLINE HF_DATASETS_CACHE XDG_CACHE_HOME CUDA_HOME \
      SLURM_CONF SLURM_CONF_SERVER SBATCH_ACCOUNT SBATCH_PARTITION SBATCH_QOS; do
    ! value=$(printenv $key) || set -- "$key=$value" "$@"
  done
  env -i SLURM_TIME_FORMAT=%s "$@"
}
queue() { clean squeue --all --noheader --user="$me" "$@"; }
)sh";
// Runs its arguments after the file of `setup=`. `module` exists only in a login shell.
constexpr const char* kAfterSetup = R"sh(
[ -z "$setup" ] || exec bash -lc 'PATH=$1:$PATH; shift; yeto_folder=$PWD
  load() { . "$0"; }; load && cd "$yeto_folder" && exec "$@"' "$setup" "$PATH" "$@"
exec "$@"
)sh";
constexpr const char* kSlurmCheck = R"sh(
command -v sbatch >/dev/null || { echo "sbatch is not installed" >&2; exit 1; }
[ -n "$node" ] || command -v rsync >/dev/null || { echo "rsync is not installed" >&2; exit 1; }
mkdir -p "$files" || exit 1
)sh";
// The shell outlives a TERM, because Slurm kills the nodes when it ends.
// The path is absolute, because a node that lacks the folder starts in /tmp.
constexpr const char* kBatchScript = R"sh(#!/bin/sh
trap : TERM
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" --export=ALL --kill-on-bad-exit=0 --wait=0 --mpi=none \
  sh "$YETO_JOB_DIR/task.sh"
)sh";
// Snapshots and caches are outside the job's folder, where the island's next job finds them.
constexpr const char* kSlurmTask = R"sh(
set -e
cd "$YETO_JOB_DIR"
rank=$SLURM_PROCID; kept=${PWD%/*}/island-$seat-node-$rank
mkdir -p "node-$rank/islands/$seat" "$kept/snapshots" "$kept/cache"
cd "node-$rank"
ln -s "$kept/snapshots" "islands/$seat"
ln -s "$kept/cache" ../relay .
mv "../ticket-$rank" .
set -- sh ../boot.sh "$rank"
)sh";
// A relay without a host is on this machine, or where the SSH connection comes from.
constexpr const char* kSlurmRelease = R"sh(
cd "$dir" || exit 1
from=${SSH_CONNECTION%% *}; case $from in *:*) from="[$from]";; esac
[ -z "$node" ] || from=$(uname -n)
sed "s/^:/$from:/" relay >relay.new && mv relay.new relay || exit 1
[ ! -e released ] || exit 0
pending=$(queue --name="$job" --states=PENDING --format=%i) || exit 1
[ -z "$pending" ] || clean scontrol release "$id" || exit 1
touch released
)sh";
// Ids are reused, so owner and name must match too.
constexpr const char* kSlurmCancel = R"sh(
clean scancel --user="$me" --name="$job" $id
for pause in 0 1 2 4 8; do
  sleep $pause
  left=$(queue --name="$job" --format=%i) || exit 1
  [ -n "$left" ] || exec rm -rf "$dir"
done
)sh";
constexpr const char* kSlurmRemove = R"sh(
for mark in "$files"/island-*/unconfirmed; do
  [ ! -e "$mark" ] || { echo "$files may have the only copy of the newest snapshot" >&2; exit 1; }
done
[ -n "$run" ] && rm -rf "$files"
)sh";

bool is_job_id(std::string_view text) {
  return !text.empty() && text.find_first_not_of("0123456789") == text.npos;
}

// A job may be COMPLETING for hours on a dead node, and nobody but an administrator can end that.
Presence presence_of_job(const std::string& state) {
  const auto among = [&](const char* states) {
    return std::ranges::count(split(states, ' '), state) > 0;
  };
  return among("RUNNING SIGNALING RESIZING") ? Presence::kUp
         : among("FAILED OUT_OF_MEMORY")     ? Presence::kFailed
         : among(
               "BOOT_FAIL CANCELLED COMPLETED COMPLETING DEADLINE NODE_FAIL PREEMPTED REVOKED "
               "STAGE_OUT TIMEOUT")
             ? Presence::kGone
             : Presence::kQueued;
}

// Whatever keeps Slurm from answering says nothing about a job.
Error as_unreachable(Error error) {
  error.code = ErrorCode::kUnreachable;
  return error;
}

}  // namespace

std::vector<SlurmJob> parse_squeue(std::string_view text) {
  std::vector<SlurmJob> out;
  for (const std::string& line : split(text, '\n')) {
    const std::vector<std::string> fields = split(line, '|');
    if (fields.size() < 5 || !is_job_id(fields[0]) || !fields[3].starts_with(kJobPrefix)) {
      continue;
    }
    const std::string name = fields[3].substr(kJobPrefix.size());
    if (MachineName::parse(name) && name.find_first_of("/.,") == name.npos) {
      out.push_back({fields[0], name, presence_of_job(fields[1]),
                     fields[4] == "None" ? fields[1] : strf("{} ({})", fields[1], fields[4]),
                     number_of(fields[2])});
    }
  }
  return out;
}

std::optional<std::string> parse_job_id(std::string_view text) {
  std::optional<std::string> out;
  for (const std::string& line : split(text, '\n')) {
    if (std::string id = line.substr(0, line.find(';')); is_job_id(id)) {
      out = std::move(id);
    }
  }
  return out;
}

Error sbatch_error(std::string_view text) {
  constexpr std::string_view kLabel = "sbatch: error: ";
  std::string said;
  for (const std::string& line : split(text, '\n')) {
    said += said.empty() || line.empty() ? "" : "; ";
    said += line.substr(line.starts_with(kLabel) ? kLabel.size() : 0);
  }
  const auto mentions = [plain = plain_name(said)](const char* phrases) {
    return std::ranges::any_of(
        split(phrases, '|'), [&](const std::string& one) { return plain.find(one) != plain.npos; });
  };
  if (said.empty() || mentions("unable to contact|timed out|zero bytes|connection|communication|"
                               "temporarily|try again|standby|authentication|unexpected message")) {
    return {ErrorCode::kUnreachable, "Slurm does not answer: " + said, "",
            "check it with scontrol ping"};
  }
  return {mentions("submitjob|inactive or drain|submissions disabled|nodes are busy|down, drained")
              ? ErrorCode::kNoCapacity
              : ErrorCode::kCloudRule,
          "Slurm refuses the job: " + said, "",
          "change the island's partition or options; sinfo -o '%P %G %c %m %l' shows what the "
          "cluster has"};
}

Result<std::string> SlurmProvider::run(const Machine& machine, std::string_view script) const {
  Machine login{machine.name};
  if (const std::string host = machine.slot.option("login", default_login_); !host.empty()) {
    login.slot.hosts = {host};
  }
  return hosts_.run(login, 0,
                    strf("job={}$name id={} run={} base={}{}{}", kJobPrefix, shell_word(machine.id),
                         shell_word(MachineName::parse(machine.name).value_or(MachineName{}).run),
                         shell_word(machine.slot.option("dir")), kSlurmPrelude, script));
}

// `options` are shell text.
Result<std::string> SlurmProvider::sbatch(const Machine& machine, std::string_view options) const {
  std::vector<std::string> words = sbatch_options(machine.slot);
  std::ranges::transform(words, words.begin(), shell_word);
  const std::string script = strf(
      R"(said=$(printf %s {} | clean YETO_JOB_DIR="$dir" sbatch {} --job-name="$job" --chdir="$dir" {} 2>&1); printf '%s %s' $? "$said")",
      shell_word(kBatchScript), joined(words), options);
  YETO_ASSIGN(const std::string out, run(machine, script).map_error(as_unreachable));
  const std::string said = out.substr(out.find(' ') + 1);
  if (out.starts_with("0 ")) {
    return said;
  }
  Error error = sbatch_error(said);
  error.where = machine.slot.text();
  // A job that was accepted before is also refused while nodes or the accounting database are down.
  if (error.code == ErrorCode::kCloudRule &&
      MachineName::parse(machine.name).value_or(MachineName{}).attempt > 0) {
    error.code = ErrorCode::kNoCapacity;
  }
  return fail(std::move(error));
}

// Not by id, for which squeue fails once it has forgotten the job. sacct may be disabled.
Result<std::vector<SlurmJob>> SlurmProvider::jobs(const Slot& slot) const {
  return run({.slot = slot}, "queue --states=all --format='%i|%T|%V|%j|%r'")
      .map(parse_squeue)
      .map_error(as_unreachable);
}

Status SlurmProvider::check(const Slot& slot) {
  if (const auto ready = run({.slot = slot}, kSlurmCheck); !ready) {
    const Error& error = ready.error();
    return fail(error.code, error.what, slot.text(),
                error.hint.empty() ? "launch on a login node of the cluster or add [login=HOST], "
                                     "with a dir= that you can write to"
                                   : error.hint);
  }
  YETO_ASSIGN(const Captured own, run_captured({own_program(), "--build-id"}));
  const std::string ask = strf("setup={}{}", shell_word(slot.option("setup")), kAfterSetup);
  YETO_ASSIGN(const std::string build,
              run({.slot = slot},
                  strf("clean sh -c {} sh yeto --build-id 2>&1 | tail -n 1", shell_word(ask))));
  if (const std::string wanted = split(own.out, '\n').front(); build != wanted) {
    return fail(
        ErrorCode::kSetup,
        strf("the cluster needs Yeto {}, but yeto --build-id says there: {}", wanted, build),
        slot.text(),
        "install the same wheel or commit there, and activate it in a file that you name with "
        "[setup=FILE]");
  }
  const auto tried = sbatch({.slot = slot}, "--test-only");
  return tried || tried.error().code == ErrorCode::kNoCapacity ? Status() : fail(tried.error());
}

Result<Machine> SlurmProvider::create(const Machine& wanted) {
  const auto there = find(wanted.slot, wanted.name);
  if (!there) {  // So far it is certain that nothing is submitted.
    return fail(ErrorCode::kNoCapacity, there.error().what);
  }
  if (const auto same = std::ranges::find(*there, wanted.name, &Machine::name);
      same != there->end()) {
    return *same;
  }
  YETO_ASSIGN(const std::string said, sbatch(wanted, "--parsable --hold --output=boot.log"));
  const std::optional<std::string> id = parse_job_id(said);
  if (!id) {
    return fail(ErrorCode::kUnreachable, "sbatch printed no job id: " + said);
  }
  return Machine{wanted.name, wanted.slot, *id};
}

Result<std::vector<Machine>> SlurmProvider::find(const Slot& slot, const std::string& prefix) {
  YETO_ASSIGN(const std::vector<SlurmJob> all, jobs(slot));
  std::vector<Machine> out;
  for (const SlurmJob& job : all) {
    if (job.name.starts_with(prefix) && !is_gone(job.presence)) {
      out.push_back({.name = job.name, .slot = slot, .id = job.id, .created_at = job.submitted_at});
    }
  }
  return out;
}

Status SlurmProvider::start(const Machine& machine, const std::filesystem::path& folder) {
  YETO_TRY(write_file_atomic(
      folder / "task.sh",
      strf("seat={} setup={}{}{}", MachineName::parse(machine.name).value_or(MachineName{}).seat,
           shell_word(machine.slot.option("setup")), kSlurmTask, kAfterSetup)));
  YETO_ASSIGN(const std::string dir, run(machine, R"(mkdir -p "$dir" && printf %s "$dir")"));
  YETO_TRY(hosts_.upload(machine.slot.option("login", default_login_), folder, dir));
  YETO_TRY(run(machine, kSlurmRelease));
  return Unit{};
}

Result<Presence> SlurmProvider::observe(const Machine& machine) {
  YETO_ASSIGN(const std::vector<SlurmJob> all, jobs(machine.slot));
  Presence out = Presence::kGone;
  for (const SlurmJob& job : all) {
    if (is_gone(out) && job.name == machine.name && (machine.id.empty() || job.id == machine.id)) {
      out = job.presence;
      if (out == Presence::kQueued) {
        const MutexLock lock(mutex_);
        reasons_[job.name] = job.reason;
      }
    }
  }
  return out;
}

std::string SlurmProvider::queue_reason(const Machine& machine) {
  const MutexLock lock(mutex_);
  const auto entry = reasons_.extract(machine.name);
  return entry ? entry.mapped() : "";
}

Status SlurmProvider::terminate(const Machine& machine) {
  YETO_CHECK(!machine.name.empty(), "only a job's own folder is removed");
  YETO_TRY(run(machine, kSlurmCancel));
  return Unit{};
}

Result<std::string> SlurmProvider::log(const Machine& machine) {
  return run(machine, R"(tail -n 50 "$dir/boot.log" 2>/dev/null ||
    echo "the job wrote no log: it has not started, or its nodes do not mount $dir")");
}

Status SlurmProvider::remove_files(const Slot& slot, const std::string& run_name) const {
  YETO_TRY(run({MachineName{run_name}.text(), slot}, kSlurmRemove));
  return Unit{};
}

}  // namespace yeto::fleet
