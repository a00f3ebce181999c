// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/providers/slurm.h"

#include <algorithm>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/process.h"
#include "yeto/base/words.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/spec/slurm_options.h"

namespace yeto::fleet {
namespace {

constexpr std::string_view kJobPrefix = "yeto.";

// Slurm stores the environment of sbatch, and variables such as SQUEUE_PARTITION hide jobs, so its
// commands get only the listed ones.
constexpr const char* kSlurmPrelude = R"sh(
users_umask=$(umask); umask 077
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
slurm() { tool=$1; shift; clean "$tool" ${cluster:+"--clusters=$cluster"} "$@"; }
listing() { lines=$(slurm "$@") && printf '%s\n' "$lines" | sed '/^CLUSTER: /d'; }
queue() { listing squeue --all --noheader --user="$me" "$@"; }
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
printf %s "$SLURM_CLUSTERS"
)sh";
// Prints nothing if a quality of service may override the limits.
constexpr const char* kPartitionLimits = R"sh(
qos=${qos:-$SBATCH_QOS}
clean sacctmgr -nP show qos ${qos:+"name=$qos"} format=flags 2>/dev/null | grep -q Partition ||
  listing sinfo --noheader --partition="$partition" --format='%l|%s' | head -n 1
)sh";
// The shell outlives a TERM, because Slurm kills the nodes when it ends.
// The path is absolute, because a node that lacks the folder starts in /tmp.
constexpr const char* kBatchScript = R"sh(#!/bin/sh
trap : TERM
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" --export=ALL --kill-on-bad-exit=0 --wait=0 --mpi=none \
  sh "$YETO_JOB_DIR/task.sh"
code=$?
[ ! -e "$YETO_JOB_DIR/after.sh" ] || sh "$YETO_JOB_DIR/setup.sh" sh "$YETO_JOB_DIR/after.sh"
exit $code
)sh";
// Snapshots and caches are outside the job's folder, where the island's next job finds them.
constexpr const char* kSlurmTask = R"sh(
set -e
cd "$YETO_JOB_DIR"
rank=$SLURM_PROCID; kept=${PWD%/*}/island-$seat-node-$rank
export YETO_SHARED_DIR="${PWD%/*}/shared"
mkdir -p "node-$rank/islands/$seat" "$kept/snapshots" "$YETO_SHARED_DIR/cache"
cd "node-$rank"
ln -s "$kept/snapshots" "islands/$seat"
ln -s "$YETO_SHARED_DIR/cache" ../relay .
mv "../ticket-$rank" .
exec sh ../setup.sh sh ../boot.sh "$rank"
)sh";
// The login node's own variables stay, since they may name its proxy or package index.
constexpr const char* kFetchStart = R"sh(
cd "$files/fetch" && mkdir -p ../shared/cache && ln -s ../shared/cache . && : >log || exit 1
umask "$users_umask"
YETO_SHARED_DIR=$files/shared setsid sh -c 'sh setup.sh sh fetch.sh
  echo $? >exit.new; mv exit.new exit' >>log 2>&1 </dev/null &
echo "$(uname -n) $!" >process
)sh";
// Prints the exit code, if there is one, and the output after `offset`. One name may lead to
// several login nodes.
constexpr const char* kFetchPoll = R"sh(
cd "$files/fetch" && read -r host pid <process || exit 1
for turn in $(seq 50); do [ ! -e exit ] || break; sleep 0.2; done
[ "$host" != "$(uname -n)" ] || kill -0 "$pid" 2>/dev/null || [ -e exit ] || echo 137 >exit
echo "$(cat exit 2>/dev/null)"
tail -c "+$((offset + 1))" log; echo .
)sh";
constexpr const char* kFetchRemove = R"sh(
if [ -e "$files/fetch/process" ] && [ ! -e "$files/fetch/exit" ]; then
  read -r host pid <"$files/fetch/process"
  ! grep -qzxF "YETO_SHARED_DIR=$files/shared" "/proc/$pid/environ" || kill -TERM "-$pid"
fi
rm -rf "$files/fetch"
)sh";
// A running job may submit another before it ends.
constexpr const char* kChainCancel = R"sh(
for pause in 0 1 2 4 8 16 16; do
  sleep $pause
  left=$(queue --name="$job" --format=%T) || exit 1
  [ -n "$left" ] || exit 0
  slurm scancel --user="$me" --name="$job"
done
! echo "$left" | grep -qvx COMPLETING || { echo "the job $job has not ended" >&2; exit 1; }
)sh";
// A relay without a host is on this machine, or where the SSH connection comes from.
constexpr const char* kSlurmRelease = R"sh(
cd "$dir" || exit 1
from=${SSH_CONNECTION%% *}; case $from in *:*) from="[$from]";; esac
[ -z "$node" ] || from=$(uname -n)
sed "s/^:/$from:/" relay >relay.new && mv relay.new relay || exit 1
[ ! -e released ] || exit 0
pending=$(queue --name="$job" --states=PENDING --format=%i) || exit 1
[ -z "$pending" ] || slurm scontrol release "$id" || exit 1
touch released
)sh";
// Ids are reused, so owner and name must match too.
constexpr const char* kSlurmCancel = R"sh(
slurm scancel --user="$me" --name="$job" $id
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
[ -n "$run" ] || exit 1
for snapshot in "$files"/island-*/snapshots/*/; do
  [ "$keep_snapshots" = false ] || [ ! -e "$snapshot" ] || exec rm -rf "$files/shared"
done
rm -rf "$files"
)sh";

std::string setup_script(const Slot& slot) {
  return strf("setup={}{}", shell_word(slot.option("setup")), kAfterSetup);
}

// For scripts that concern the whole run.
Machine any_job_of(const std::string& run_name, const Slot& slot) {
  return {MachineName{run_name}.text(), slot};
}

Error cluster_not_named(const Slot& slot, const std::string& clusters) {
  return {ErrorCode::kCloudRule, strf("SLURM_CLUSTERS is {} on the login node", clusters),
          slot.text(), "name the job's cluster with [cluster=NAME]"};
}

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

Status check_partition_limits(const Slot& slot, const std::string& partition,
                              std::string_view limits) {
  const std::vector<std::string> fields = split(limits, '|');
  if (fields.size() != 2) {
    return Unit{};
  }
  const auto refuse = [&](const char* reason, const std::string& allowed, const char* hint) {
    return fail(
        ErrorCode::kCloudRule,
        strf("the job would never start ({}): partition {} allows {}", reason, partition, allowed),
        slot.text(), hint);
  };
  if (const auto limit_s = slurm_seconds(fields[0]);
      limit_s && slurm_seconds(slot.option("time")) > limit_s) {
    return refuse("PartitionTimeLimit", "a time of " + fields[0],
                  "lower time=; the run continues in a new job at each time limit");
  }
  const std::vector<std::string> nodes = split(fields[1], '-');
  if (slot.nodes < number_of(nodes.front()).value_or(0) ||
      slot.nodes > number_of(nodes.back()).value_or(kNodesMax)) {
    return refuse("PartitionNodeLimit", fields[1] + " nodes",
                  "change the number of nodes, or use another partition");
  }
  return Unit{};
}

Status take_default_cluster(Slot& slot) {
  const std::string clusters = variable("SLURM_CLUSTERS");
  if (clusters.empty() || slot.has("cluster") || slot.has("login")) {
    return Unit{};
  }
  Slot named = slot;
  named.options["cluster"].value = clusters;
  if (!parse_fleet(named.text()).errors.empty()) {
    return fail(cluster_not_named(slot, clusters));
  }
  slot = std::move(named);
  return Unit{};
}

Result<std::string> SlurmProvider::run(const Machine& machine, std::string_view script) const {
  Machine login{machine.name};
  if (const std::string host = machine.slot.option("login", default_login_); !host.empty()) {
    login.slot.hosts = {host};
  }
  return hosts_.run(
      login, 0,
      strf("job={}$name id={} run={} cluster={} base={}{}{}", kJobPrefix, shell_word(machine.id),
           shell_word(MachineName::parse(machine.name).value_or(MachineName{}).run),
           shell_word(machine.slot.option("cluster")), shell_word(machine.slot.option("dir")),
           kSlurmPrelude, script));
}

// `options` are shell text.
Result<std::string> SlurmProvider::sbatch(const Machine& machine, const std::string& batch_script,
                                          std::string_view options) const {
  std::vector<std::string> words = sbatch_options(machine.slot);
  std::ranges::transform(words, words.begin(), shell_word);
  const std::string script = strf(
      R"(said=$(printf %s {} | clean YETO_JOB_DIR="$dir" YETO_UMASK="$users_umask" sbatch {} --job-name="$job" --chdir="$dir" {} 2>&1); printf '%s %s' $? "$said")",
      shell_word(batch_script), joined(words), options);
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
  const auto clusters = run({.slot = slot}, kSlurmCheck);
  if (clusters && !clusters->empty() && !slot.has("cluster")) {
    return fail(cluster_not_named(slot, *clusters));
  }
  if (!clusters) {
    const Error& error = clusters.error();
    return fail(error.code, error.what, slot.text(),
                error.hint.empty() ? "launch on a login node of the cluster or add [login=HOST], "
                                     "with a dir= that you can write to"
                                   : error.hint);
  }
  YETO_ASSIGN(const Captured own, run_captured({own_program(), "--build-id"}));
  const std::string ask = setup_script(slot);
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
  const auto tried = sbatch({.slot = slot}, kBatchScript, "--test-only");
  if (!tried && tried.error().code != ErrorCode::kNoCapacity) {
    return fail(tried.error());
  }
  return check_partition(slot, tried.value_or(""));
}

// With its default EnforcePartLimits=NO, Slurm accepts a job that exceeds its partition's limits.
Status SlurmProvider::check_partition(const Slot& slot, const std::string& test_output) const {
  constexpr std::string_view kBefore = " in partition ";
  std::string partition = slot.region;
  if (const std::size_t at = test_output.rfind(kBefore); at != test_output.npos) {
    partition = split(test_output.substr(at + kBefore.size()), '\n').front();
  }
  const bool may_differ = std::ranges::any_of(
      split("--part --qos --res --time-min", ' '),
      [&](const std::string& one) { return slot.option("sbatch").find(one) != std::string::npos; });
  if (partition.empty() || may_differ) {
    return Unit{};
  }
  const auto limits = run({.slot = slot}, strf("partition={} qos={}{}", shell_word(partition),
                                               shell_word(slot.option("qos")), kPartitionLimits));
  return check_partition_limits(slot, partition, limits.value_or(""));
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
  YETO_ASSIGN(const std::string said,
              sbatch(wanted, kBatchScript, "--parsable --hold --output=boot.log"));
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
  const int seat = MachineName::parse(machine.name).value_or(MachineName{}).seat;
  YETO_TRY(write_file_atomic(folder / "task.sh", strf("seat={}{}", seat, kSlurmTask)));
  YETO_TRY(write_file_atomic(folder / "setup.sh", setup_script(machine.slot)));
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

Status SlurmProvider::remove_files(const Slot& slot, const std::string& run_name,
                                   bool keep_snapshots) const {
  YETO_TRY(run(any_job_of(run_name, slot),
               strf("keep_snapshots={}{}{}", keep_snapshots, kFetchRemove, kSlurmRemove)));
  return Unit{};
}

Result<int> SlurmProvider::run_on_login(const Slot& slot, const std::string& run_name,
                                        const std::filesystem::path& folder,
                                        const std::function<bool(const std::string&)>& show) const {
  constexpr int kFailedPollsMax = 5;
  const Machine login = any_job_of(run_name, slot);
  YETO_TRY(write_file_atomic(folder / "setup.sh", setup_script(slot)));
  YETO_ASSIGN(
      const std::string dir,
      run(login, strf(R"({}mkdir -p "$files/fetch" && printf %s "$files/fetch")", kFetchRemove)));
  YETO_TRY(hosts_.upload(slot.option("login", default_login_), folder, dir));
  YETO_TRY(run(login, kFetchStart));
  std::optional<double> exit;
  std::size_t offset = 0;
  for (int failures = 0; !exit;) {
    const Result<std::string> said = run(login, strf("offset={}{}", offset, kFetchPoll));
    failures = said ? 0 : failures + 1;
    if (failures == kFailedPollsMax) {
      return fail(said.error());
    }
    std::string output;
    if (const std::size_t end = said.value_or("").find('\n'); end != std::string::npos) {
      exit = number_of(said->substr(0, end));
      output = said->substr(end + 1, said->size() - end - 2);
    }
    offset += output.size();
    if (!show(output)) {
      break;
    }
  }
  YETO_TRY(run(login, kFetchRemove));
  if (!exit) {
    return fail(ErrorCode::kClosed, "the download was interrupted");
  }
  return static_cast<int>(*exit);
}

Result<std::string> SlurmProvider::run_for(const JobChain& chain, std::string_view script) const {
  return run({chain.name, chain.slot}, script).map_error(as_unreachable);
}

Status SlurmProvider::extend(const JobChain& chain, const std::vector<std::string>& command,
                             const std::filesystem::path& log) const {
  YETO_ASSIGN(const std::string waiting,
              run_for(chain, R"(queue --name="$job" --states=PENDING --format=%i)"));
  if (!waiting.empty()) {
    return Unit{};
  }
  std::string script = R"(#!/bin/sh
umask "$YETO_UMASK"
export YETO_SHARED_DIR="${YETO_JOB_DIR%/*}/shared"
set --)";
  for (const std::string& word : command) {
    script += " " + shell_word(word);
  }
  // These options replace those of an island.
  YETO_TRY(
      sbatch(any_job_of(chain.run_name, chain.slot), script + "\n" + setup_script(chain.slot),
             strf("--job-name={}{} --dependency=singleton --signal=B:TERM@{} --chdir={} "
                  "--output={} --open-mode=append",
                  kJobPrefix, shell_word(chain.name), slurm_notice_s(chain.slot),
                  shell_word(log.parent_path().string()), shell_word(log.filename().string()))));
  return Unit{};
}

Result<std::string> SlurmProvider::describe(const JobChain& chain) const {
  YETO_ASSIGN(
      const std::string lines,
      run_for(chain, R"sh(queue --name="$job" --sort=i --format='Slurm job %i: %T (%r)')sh"));
  return lines.substr(0, std::min(lines.find('\n'), lines.find(" (None)")));
}

Status SlurmProvider::cancel_waiting(const JobChain& chain) const {
  YETO_TRY(run_for(chain, R"(slurm scancel --user="$me" --name="$job" --state=PENDING)"));
  return Unit{};
}

Status SlurmProvider::cancel_all(const JobChain& chain) const {
  YETO_TRY(run_for(chain, kChainCancel));
  return Unit{};
}

}  // namespace yeto::fleet
