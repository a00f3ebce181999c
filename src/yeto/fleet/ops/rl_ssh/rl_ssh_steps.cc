// SPDX-License-Identifier: Apache-2.0
// The steps from SSH hosts to a prepared run, from there to its first round, and back to clean
// hosts.
#include <algorithm>

#include "yeto/base/words.h"
#include "yeto/fleet/control/boot.h"
#include "yeto/fleet/ops/checks/doctor.h"
#include "yeto/fleet/ops/launch/launch.h"
#include "yeto/fleet/ops/rl_ssh/rl_ssh.h"
#include "yeto/fleet/ops/stop/stop.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/commands.h"
#include "yeto/fleet/run/ulid.h"
#include "yeto/fleet/spec/conflicts.h"
#include "yeto/fleet/spec/hosts.h"
#include "yeto/fleet/spec/rl_rules.h"
#include "yeto/fleet/view/run_look.h"
#include "yeto/fleet/view/status.h"

namespace yeto::fleet::ops {
namespace {

constexpr const char* kNotReached = "not reached";
constexpr const char* kThisMachine = "this machine";
constexpr double kConnectSeconds = 120;

// A step of a started island, which a phrase in its log proves.
struct LoggedStep {
  const char* name;
  const char* phrase;
  const char* detail;
};
constexpr LoggedStep kConnect = {"connect", " node: island ", "the host reaches this machine"};
constexpr LoggedStep kTrainerModel = {"model", " run of ", "model and prompts are loaded"};
constexpr LoggedStep kRolloutModel = {"model", "generating for trainer island",
                                      "model files and prompts are there"};
constexpr LoggedStep kEngine = {"engine", "serving policy version", "it serves the policy"};
constexpr LoggedStep kSamples = {"first samples", "the first group", "generated and scored"};
constexpr LoggedStep kRound = {"first round", " policy lag ", "the optimizer took a step"};

struct SshHost {
  std::string name;
  int seat = 0;
  Slot slot;  // Of this host alone.
  bool first_node = true;
  bool trains = true;
  std::vector<LoggedStep> logged = {};
};

std::vector<SshHost> ssh_hosts(const FlagValues& flags) {
  const auto trainers = std::ssize(parse_fleet(flags.text("gpu")).fleet.slots);
  std::vector<SshHost> out;
  for (int seat = 0; const Slot& island : parse_islands(flags).fleet.slots) {
    for (const std::string& name : island.hosts) {
      SshHost host{name, seat, island, name == island.hosts.front(), seat < trainers};
      host.slot.nodes = 1;
      host.slot.hosts = {name};
      if (!host.trains) {
        host.logged = {kConnect, kRolloutModel, kEngine, kSamples};
      } else if (!flags.has("rl-rollout-fleet")) {
        host.logged = {kConnect, kTrainerModel, kEngine, kSamples, kRound};
      } else if (host.first_node) {
        host.logged = {kConnect, kTrainerModel, kRound};
      }
      out.push_back(std::move(host));
    }
    ++seat;
  }
  return out;
}

Status check_ssh_fleet(const FlagValues& flags) {
  if (flags.has("teacher-island")) {
    return fail(ErrorCode::kConflict, "this command does not support --teacher-island", "",
                "use yeto launch, status and down, which take SSH hosts too");
  }
  const auto is_named_host = [](const Slot& slot) {
    return slot.cloud == "ssh" && !takes_any_host(slot) && slot.others.empty();
  };
  if (!config::is_rl(flags) || flags.text("controller") == "head" ||
      flags.integer("external-learners") > 0 ||
      flags.text("syncer-region").find(':') != std::string::npos ||
      !std::ranges::all_of(parse_islands(flags).fleet.slots, is_named_host)) {
    return fail(ErrorCode::kConflict,
                "this command is for RL on named SSH hosts, with the controller on this machine",
                "", "use yeto launch, status and down for any other run");
  }
  return Unit{};
}

// Turns --hosts and --rollout-hosts into the flags of a launch.
Checked set_ssh_fleet(FlagValues& flags) {
  for (const auto& [own, fleet] :
       {std::array<FlagName, 2>{"hosts", "gpu"}, {"rollout-hosts", "rl-rollout-fleet"}}) {
    if (flags.has(own) && flags.has(fleet)) {
      return fail(ErrorCode::kConflict, strf("--{} and --{} exclude each other", own, fleet), "",
                  "remove one of them");
    }
    if (flags.has(own)) {
      std::string text;
      for (const std::string& host : split(flags.text(own), ',')) {
        text += (text.empty() ? "ssh:" : ",ssh:") + host;
      }
      flags.set(fleet, {text, text, flags.find(own)->origin});
      flags.forget(own);
    }
  }
  if (!flags.has("gpu")) {
    return fail(ErrorCode::kUsage, "--hosts is missing", "", "add --hosts me@box1,me@box2");
  }
  YETO_TRY(fail_if_any({island_refusals(flags)}));
  YETO_TRY(check_ssh_fleet(flags));
  if (flags.has("rl-rollout-fleet") && !flags.has("rl-store")) {
    return fail(ErrorCode::kConflict,
                "rollout hosts need --rl-store, through which they exchange samples and weights "
                "with the trainer",
                "",
                "add --rl-store with a bucket or a folder that all machines mount; or list all "
                "hosts in --hosts, so that each generates its own samples and no store is needed");
  }
  return Unit{};
}

// Any model is right about half of the time, so the first round has something to train on.
Status set_built_in_task(FlagValues& flags, const std::filesystem::path& folder) {
  const auto set_default = [&](FlagName name, std::string text) {
    if (!flags.given(name)) {
      flags.set(name, {std::move(text), "", "rule"});
    }
  };
  set_default("cluster-prefix", "stage1");
  set_default("model", "smollm2-135m");
  if (!flags.has("epochs")) {
    set_default("total-steps", "100000");  // Enough to wait for the slowest host.
  }
  if (flags.has("data")) {
    return Unit{};
  }
  std::string prompts;
  for (int row = 0; row < 100; ++row) {
    prompts += strf("{{\"prompt\": \"Random digits: 8, {}, 3, {},\"}}\n", row / 10, row % 10);
  }
  set_default("data", folder / "digits.jsonl");
  set_default("reward-function", R"(regex:^\D*[02468])");
  set_default("rollout-batch-size", "4");
  set_default("rollout-max-prompt-len", "64");
  set_default("rollout-max-response-len", "8");
  set_default("seq-len", strf("{}", flags.integer("rollout-max-prompt-len") +
                                        flags.integer("rollout-max-response-len")));
  return put_file(folder / "digits.jsonl", prompts);
}

// Ends what the run still has on a host, which may also be an interrupted installation.
Result<std::string> clean_host(HostProvider& provider, const RunRecord& record,
                               const SshHost& host) {
  const std::string prefix = machine_prefix(record.name, record.run_id) + "-";
  YETO_ASSIGN(const std::vector<Machine> left, provider.find(host.slot, prefix));
  for (const Machine& machine : left) {
    YETO_TRY(provider.terminate(machine));
  }
  return "no process or file of the run is left";
}

// The table of steps. Every row is there from the start, as not reached.
class HostSteps {
 public:
  HostSteps(const FlagValues& flags, const Context& context)
      : flags_(flags), context_(context), hosts_(ssh_hosts(flags)) {}

  void prepare() {
    const std::string store = flags_.text("rl-store");
    const bool in_folder = Place(store).kind() == Place::Kind::kPath;
    for (const char* step : {"reach", "hardware", "store", "plan", "install"}) {
      if (step == std::string_view("plan")) {
        add_row(kThisMachine, step);
      } else if (in_folder || step != std::string_view("store")) {
        add_rows(step);
      }
    }
    HostProvider provider("/dev/null");
    for (const SshHost& host : hosts_) {
      const Status reached = provider.check(host.slot);
      if (set(host.name, "reach", reached.map([](Unit) { return "the login works"; })) &&
          set(host.name, "hardware", check_node(provider, host.slot, 0)) && in_folder) {
        set(host.name, "store", check_shared_folder(provider, host, store));
      }
    }
    if (!report.failed && set(kThisMachine, "plan", plan())) {
      install();
    }
  }

  void train() {
    for (const LoggedStep& step : {kConnect, kTrainerModel, kEngine, kSamples, kRound}) {
      for (const SshHost& host : hosts_) {
        if (std::ranges::count(host.logged, std::string_view(step.name), &LoggedStep::name) > 0) {
          add_row(host.name, step.name);
        }
      }
    }
    if (report.failed) {
      return;
    }
    if (const Status started = start_run(launch, context_); !started) {
      set(kThisMachine, "plan", fail(started.error()));
    }
    const Nanos begun = monotonic_now();
    while (!report.failed && !follow(seconds(monotonic_now() - begun))) {
      context_.sleep(0.5);
    }
  }

  void stop(bool deliver) {
    add_rows("clean-up");
    if (launch.paths.root.empty()) {
      return;
    }
    if (deliver && look_at(launch.paths).controller_alive) {
      context_.say("stopping the run, which delivers its result first\n");
      const Status asked = ask_controller(launch.paths, {.reason = "stop"}, 30, context_);
      while (asked && !look_at(launch.paths).is_over() && in_time()) {
        context_.sleep(0.2);
      }
    }
    if (const Status ended = tear_down(launch.paths, {}, context_); !ended) {
      add_row(kThisMachine, "clean-up");
      set(kThisMachine, "clean-up", fail(ended.error()));
    }
    HostProvider provider(launch.paths.known_hosts());
    for (const SshHost& host : hosts_) {
      set(host.name, "clean-up", clean_host(provider, launch.record, host));
    }
    if (const RunStatus run = read_status(launch.paths); !run.artifact.empty()) {
      context_.say(strf("the result is in {}\n", run.artifact));
    } else if (deliver) {
      report.warnings.push_back(strf("run {} has delivered no result", run.name));
    }
  }

  void set_timeout(double limit) { end_ = monotonic_now() + from_seconds(limit); }

  SshReport report{{{"HOST", "STEP", "RESULT", "DETAIL", "FIX"}}};
  Launch launch;  // Its folder is empty until the run is written.

 private:
  bool in_time() const { return monotonic_now() < end_ && !context_.interrupted(); }
  Error out_of_time() const {
    return context_.interrupted()
               ? Error{ErrorCode::kClosed, "interrupted", "", ""}
               : Error{ErrorCode::kTimeout, "it did not finish in time", "", "raise --timeout"};
  }

  void add_row(const std::string& host, const char* step) {
    report.rows.push_back({host, step, kNotReached, "-", "-"});
  }
  void add_rows(const char* step) {
    for (const SshHost& host : hosts_) {
      add_row(host.name, step);
    }
  }

  bool set(const std::string& host, const std::string& step, const Result<std::string>& found) {
    const std::string hint = found ? "" : found.error().hint;
    const TableRow next = {host, step, found ? "ok" : "FAILED",
                           split(found ? *found : found.error().what, '\n').front(),
                           hint.empty() ? "-" : hint};
    for (TableRow& row : report.rows) {
      if (row[0] == host && row[1] == step && std::exchange(row, next) != next) {
        context_.say(strf("{}: {} {}\n", host, step, next[2]));
      }
    }
    report.failed = report.failed || !found;
    return found.has_value();
  }

  // Without this check, hosts with separate folders of one name would wait for each other forever.
  static Result<std::string> check_shared_folder(HostProvider& provider, const SshHost& host,
                                                 const std::string& folder) {
    std::error_code problem;
    const auto file = std::filesystem::absolute(folder, problem) / ("yeto-check-" + make_ulid());
    YETO_TRY(put_file(file, ""));
    const Result<std::string> seen = provider.run(
        {.slot = host.slot}, 0, strf("[ ! -w {} ] || echo seen", shell_word(file.string())));
    std::filesystem::remove(file, problem);
    if (seen && *seen != "seen") {
      return fail(ErrorCode::kConfig,
                  "the host cannot write to a file that this machine put into " + folder, "",
                  "mount the folder at the same path on all machines, or use a bucket");
    }
    return seen.map([&](const std::string&) { return "it shares " + folder; });
  }

  Result<std::string> plan() {
    config::ParsedLine line;
    line.values = flags_;
    line.values.forget("timeout");
    line.warnings = fleet_warnings(config::kLaunch, line.values);
    Outcome<Launch> checked = prepare_launch(std::move(line), context_);
    if (!checked) {
      context_.say(checked.error().text);
      return fail(cause_in(checked.error().text));
    }
    if (const auto older = context_.registry.find(checked->record.name);
        older && look_at(*older).phase_text() == "PREPARED") {
      YETO_TRY(tear_down(*older, {}, context_));
    }
    YETO_TRY(write_run(*checked, context_));
    launch = std::move(*checked);
    report.warnings = launch.notes;
    return strf("run {}: {}", launch.record.name, launch.check.training);
  }

  Status begin_install(HostProvider& provider, const Machine& machine, int seat) const {
    YETO_ASSIGN(const auto folder, exporting::TemporaryFolder::make());
    YETO_TRY(fill_for_install(launch.paths, launch.record, seat, folder.path()));
    return provider.start(machine, folder.path());
  }

  Result<std::string> await_install(HostProvider& provider, const Machine& machine) const {
    while (provider.observe(machine).value_or(Presence::kUp) == Presence::kUp) {
      if (!in_time()) {
        return fail(out_of_time());
      }
      context_.sleep(1);
    }
    YETO_ASSIGN(const std::string log, provider.log(machine));
    if (log.ends_with(strf("{}\n", kInstalled))) {
      return "the packages are there";
    }
    const auto file = launch.paths.logs() / strf("install-{}.log", machine.slot.hosts.front());
    YETO_TRY(put_file(file, log));
    Error cause = cause_in(log);
    cause.hint = cause.hint.empty() ? "cat " + shell_word(file.string()) : cause.hint;
    return fail(cause);
  }

  // All hosts install at the same time, each under the lease of its island.
  void install() {
    HostProvider provider(launch.paths.known_hosts());
    std::vector<Machine> machines;
    for (const SshHost& host : hosts_) {
      const Machine machine{process_token(launch.record, host.seat, 0), host.slot};
      if (const Status begun = begin_install(provider, machine, host.seat); begun) {
        machines.push_back(machine);
      } else {
        Error error = begun.error();
        error.hint = error.code == ErrorCode::kNoCapacity ? "yeto sweep --clouds ssh" : error.hint;
        set(host.name, "install", fail(error));
      }
    }
    for (const Machine& machine : machines) {
      const Result<std::string> done = await_install(provider, machine);
      const Status removed = provider.terminate(machine);
      set(machine.slot.hosts.front(), "install", done && !removed ? fail(removed.error()) : done);
    }
  }

  // Marks the steps that the host's log proves, and returns the first other one.
  const LoggedStep* next_step(const SshHost& host) {
    const std::vector<std::string> lines = split(island_log(launch.paths, host.seat), '\n');
    for (const LoggedStep& step : host.logged) {
      if (std::ranges::none_of(lines, [&](const std::string& line) {
            return line.find(step.phrase) != line.npos && !line.ends_with("so no step)");
          })) {
        return &step;
      }
      set(host.name, step.name, step.detail);
    }
    return nullptr;
  }

  // Whether all hosts have taken all steps. An island fails with its first attempt.
  bool follow(double elapsed) {
    const RunStatus run = read_status(launch.paths);
    const auto has_failed = [](const IslandStatus& island) {
      return island.attempt > 0 || island.restarts > 0 || island.state.ends_with("FAILED") ||
             island.state == "ABANDONED";
    };
    const bool blamed = std::ranges::any_of(run.islands, has_failed);
    bool done = true;
    for (const SshHost& host : hosts_) {
      const LoggedStep* const step = next_step(host);
      const auto island = std::ranges::find(run.islands, host.seat, &IslandStatus::id);
      const bool failed = island != run.islands.end() && has_failed(*island);
      done = done && step == nullptr;
      if (host.logged.empty() || (!failed && (step == nullptr || blamed))) {
        continue;
      }
      const std::string name = (step != nullptr ? *step : host.logged.back()).name;
      Error cause = cause_in(island_log(launch.paths, host.seat));
      if (failed || run.over || run.phase == "CONTROL_LOST") {
        cause.what = !failed              ? "the run ended before this step. " + run.error
                     : cause.what.empty() ? run.error
                                          : cause.what;
      } else if (name == kConnect.name && elapsed > kConnectSeconds) {
        cause.what = "the host does not connect to this machine";
        cause.hint = "open two ports to it, and name the first: --syncer-public-addr HOST:29400";
      } else if (!in_time()) {
        cause = out_of_time();
      } else {
        continue;
      }
      cause.hint = cause.hint.empty() ? "yeto logs " + run.name : cause.hint;
      set(host.name, name, fail(cause));
    }
    return done;
  }

  const FlagValues flags_;
  const Context& context_;
  const std::vector<SshHost> hosts_;
  Nanos end_ = monotonic_now() + from_seconds(flags_.number("timeout"));
};

}  // namespace

Result<RunRecord> read_ssh_run(const RunPaths& paths) {
  YETO_ASSIGN(RunRecord record, read_run_record(paths));
  YETO_TRY(check_ssh_fleet(record.flags));
  return record;
}

Outcome<SshReport> prepare_ssh_run(FlagValues flags, const Context& context) {
  YETO_TRY(set_ssh_fleet(flags));
  HostSteps steps(flags, context);
  steps.prepare();
  if (!steps.report.failed) {
    YETO_TRY(put_file(steps.launch.paths.prepared(), ""));
    context.say(strf("to start it: yeto-rl-ssh start {}\n", steps.launch.record.name));
  } else if (!steps.launch.paths.root.empty()) {
    steps.stop(false);
  }
  return steps.report;
}

Outcome<SshReport> train_first_round(FlagValues flags, const Context& context) {
  YETO_TRY(set_ssh_fleet(flags));
  YETO_ASSIGN(const auto folder, exporting::TemporaryFolder::make());
  YETO_TRY(set_built_in_task(flags, folder.path()));
  HostSteps steps(flags, context);
  steps.prepare();
  steps.train();
  steps.set_timeout(flags.number("timeout"));
  steps.stop(!steps.report.failed);
  return steps.report;
}

Status start_ssh_run(const RunPaths& paths, const Context& context) {
  Launch launch;
  launch.paths = paths;
  YETO_ASSIGN(launch.record, read_ssh_run(paths));
  const std::string& name = launch.record.name;
  if (look_at(paths).phase_text() != "PREPARED" ||
      context.registry.read_claim(name).value_or(Claim{}).run_id != launch.record.run_id) {
    return fail(ErrorCode::kConflict, strf("run {} is not waiting to be started", name), "",
                strf("prepare a new run, or continue this one: yeto launch --resume-run {}", name));
  }
  return start_run(launch, context);
}

Result<SshReport> stop_ssh_run(const RunPaths& paths, const FlagValues& flags,
                               const Context& context) {
  YETO_ASSIGN(const RunRecord record, read_ssh_run(paths));
  HostSteps steps(record.flags, context);
  steps.launch.record = record;
  steps.launch.paths = paths;
  steps.set_timeout(flags.number("timeout"));
  steps.stop(!flags.on("force"));
  return steps.report;
}

}  // namespace yeto::fleet::ops
