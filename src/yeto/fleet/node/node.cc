// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/node.h"

#include <poll.h>

#include <csignal>
#include <cstdio>

#include "yeto/artifact/draft.h"
#include "yeto/base/capture.h"
#include "yeto/base/files.h"
#include "yeto/base/process.h"
#include "yeto/base/terminal.h"
#include "yeto/base/transfer_time.h"
#include "yeto/base/words.h"
#include "yeto/fleet/node/bucket_uploader.h"
#include "yeto/fleet/node/cut_uploader.h"
#include "yeto/fleet/node/file_sender.h"
#include "yeto/fleet/node/hardware.h"
#include "yeto/fleet/node/input_fetcher.h"
#include "yeto/fleet/node/learner_restarts.h"
#include "yeto/fleet/node/neighbours.h"
#include "yeto/fleet/node/next_boot.h"
#include "yeto/fleet/node/node_credentials.h"
#include "yeto/fleet/node/node_secrets.h"
#include "yeto/fleet/node/program_arguments.h"
#include "yeto/fleet/node/relay_link.h"
#include "yeto/fleet/node/rescue.h"
#include "yeto/fleet/node/state_keeper.h"
#include "yeto/fleet/node/version_uploader.h"
#include "yeto/fleet/providers/local.h"
#include "yeto/fleet/providers/process.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/kernel_transfer.h"
#include "yeto/fleet/run/delivery.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/spec/preemption.h"
#include "yeto/fleet/spec/slurm_options.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr Nanos kBeat = kSecond;
constexpr Nanos kRenewal = kNodeCertificateS * kSecond / 24;  // so that it outlasts a long outage
constexpr Nanos kDrain = 100 * kSecond;                       // within the controller's own limit
constexpr Nanos kJoinPatience = 15 * kSecond;    // Before it has enrolled, and after the run's end.
constexpr Nanos kLastPush = 3600 * kSecond;      // It waits for the syncer's next rounds.
constexpr Nanos kFarewellMessage = 4 * kSecond;  // For a learner that is to leave at once.
constexpr Nanos kLastCut = 60 * kSecond;         // besides the time for its bytes
constexpr Nanos kOrphanDelay = 60 * kSecond;     // Of silence, before an island saves its state.
constexpr Nanos kHostKillDelay = 10 * kSecond;   // From HostProvider's TERM to its KILL.
constexpr Nanos kShutdownTime = 420 * kSecond;   // For the last rescue and the cloud's idle timer.

Result<Hardware> probe_this_machine() {
  const Nanos end = monotonic_now() + 50 * kSecond;  // a broken driver makes nvidia-smi hang
  YETO_ASSIGN(const Captured probed, run_captured({"sh", "-c", probe_script()}, {},
                                                  [&] { return monotonic_now() < end; }));
  return parse_hardware(probed.out);
}

void nap() { ::poll(nullptr, 0, 100); }

class Node {
 public:
  explicit Node(const NodeOptions& options) : options_(options) {}

  Result<NodeSpec> look() {
    YETO_TRY(credentials_.load());
    YETO_TRY(learn_spec());
    return spec_;
  }

  Result<int> run() {
    if (!variable("YETO_JOB_DIR").empty()) {  // The controller may have died while the job waited.
      spec_.orphan_s = kJobOrphanS;
    }
    YETO_TRY(credentials_.load());
    YETO_TRY(start_early());
    YETO_TRY(enrol());
    if (const std::string took = variable("YETO_INSTALL_S"); !took.empty()) {
      say(strf("start-up: installing Yeto took {} s", took));
    }
    Result<int> exit = work();
    leaving_ = leaving_ || (!exit && options_.offered && options_.must_leave());
    for (const std::optional<Handle>& process : {pip_, download_}) {
      if (process) {
        spawner_.signal(*process, Force::kKill);
      }
    }
    if (rescuer_ && link_.is_away()) {
      rescuer_->keep_state();
    }
    echo_log();  // The caller prints the error.
    if (!exit) {
      say(exit.error().text());
      echoed_ = size_of(log_);
      beat_.failure = options_.offered ? exit.error().what : "";
      beat_.unfit = exit.error().code == ErrorCode::kNodeUnfit ? exit.error().what : "";
    }
    const int code = exit ? *exit : leaving_ ? kExitPreempted : error_exit_code(exit.error().code);
    if (code != 0 && has_new_controller_ && trains_alone() && beat_.keeps_state &&
        !slot_.is_slurm() && !link_.is_away()) {
      start_uploader();  // A restarted syncer may not have got the learner's state yet.
    }
    if (bucket_) {
      follow_bucket();
    }
    if (uploader_) {
      save_last_cut();
    }
    run_has_ended_ = code == 0 || orders_.drain;
    report_end(code);
    echo_log();
    if (options_.offered && run_has_ended_) {
      credentials_.remove_certificate();
    }
    if (rescuer_ && link_.is_away()) {
      rescuer_->finish();
    }
    return leaving_ ? 0 : exit;
  }

 private:
  Result<int> work() {
    YETO_TRY(learn_spec());
    beat_.keeps_state = spec_.rank == 0 && !options_.offered;
    if (spec_.rank == 0) {
      probe_link();
    }
    const IslandSpec& island = spec_.island;
    YETO_ASSIGN(const std::string python, island.python.empty() ? find_python() : island.python);
    end_step("connecting and checking the machine");
    const bool installs = options_.install && island.python.empty();
    if (installs) {
      YETO_TRY(install_and_fetch(python));
    }
    if (loads_model()) {
      YETO_TRY(ask_python_if_fit(python));
      end_step("the preflight check");
    }
    if (!installs) {
      YETO_TRY(fetch_inputs());
      end_step("fetching the inputs");
    }
    if (!options_.offered && !slot_.is_slurm()) {  // Slurm's nodes share the user's own caches.
      restore_kernels();
    }
    if (spec_.cuts && spec_.rank == 0) {
      YETO_TRY(restore_cut());
      start_uploader();
    }
    if (spec_.rescue.restores && spec_.rank == 0) {
      YETO_TRY(restore_cut());
    }
    if (spec_.rescue.enabled && spec_.rank == 0) {
      rescuer_.emplace(
          spec_, options_.ticket.run_id, [this] { return is_orphaned(); },
          [this](const std::string& text) { say(text); });
    }
    YETO_ASSIGN(std::vector<std::string> argv, program_argv(python));
    end_step("restoring state and waiting for the syncer");
    std::error_code problem;
    fs::create_directories(paths_.island(spec_.seat), problem);
    if (island.heartbeat == HeartbeatSource::kFile) {
      spec_.env.push_back(heartbeat_variable(paths_.heartbeat(spec_.seat)));
    }
    if (uses_bucket() && spec_.rank == 0) {
      bucket_.emplace(spec_, log_);
    }
    YETO_ASSIGN(const int exit, run_learner(python, argv));
    // Only a trainer that is told to leave may still have finished its work.
    return leaving_ && !island.trains() ? kExitPreempted : exit;
  }

  // Returns the exit code of its last start.
  Result<int> run_learner(const std::string& python, const std::vector<std::string>& argv) {
    LearnerRestarts restarts(spec_, paths_.metrics(spec_.seat), log_);
    // Every process of the learner inherits this, also the ranks that leave its process group.
    const std::string mark = strf("YETO_LEARNER_OF={}-{}", ::getpid(), own_handle().start_time);
    spec_.env.push_back(mark);
    for (;;) {
      is_learner_running_ = true;
      YETO_ASSIGN(int exit, supervise(spec_.island.program.back(), argv));
      exit = is_told_to_stop() && !spec_.island.trains() ? kExitPreempted : exit;
      const bool was_preempted = exit == kExitPreempted && !is_told_to_stop() && !options_.offered;
      is_learner_running_ = false;
      if (exit == 0 || leaving_ || was_preempted) {
        return exit;
      }
      for (const std::int64_t pid : processes_with_environment(mark)) {
        ::kill(static_cast<pid_t>(pid), SIGKILL);  // It would keep its GPU.
      }
      if (!(options_.offered ? decide_on_restart(restarts, exit) : await_restart(exit))) {
        return beat_.noticed ? kExitPreempted : exit;
      }
      if (!options_.offered) {
        YETO_TRY(prepare_restart(python));
      }
    }
  }

  bool decide_on_restart(LearnerRestarts& restarts, int exit) {
    const LearnerRestarts::Decision decision = restarts.after_failure(exit, monotonic_now());
    beat_.failure = decision.failure;
    if (!decision.pause) {
      say(decision.failure);
      return false;
    }
    beat_.restarts += 1;
    spec_.adjustments = restarts.adjustments().variables();
    say(strf("{}; restarting it in {} s", decision.failure, *decision.pause / kSecond));
    for (const Nanos end = monotonic_now() + *decision.pause; pulse() && monotonic_now() < end;) {
      nap();
    }
    return true;
  }

  // False if the controller ends the island, or does not come back.
  bool await_restart(int exit) {
    say(strf("the learner exited with code {}; waiting for the controller's decision", exit));
    // These tell the cause. Without them, the controller takes it for a plain crash.
    static_cast<void>(files_.send_lines("metrics", paths_.metrics(spec_.seat), true));
    static_cast<void>(files_.send_lines("log", log_, true));
    beat_.learner_exit = exit;
    next_beat_ = 0;
    while (pulse() && orders_.learner.start <= beat_.learner_start) {
      nap();
    }
    beat_.learner_exit = -1;
    beat_.learner_start = orders_.learner.start;
    return !leaving_;
  }

  // A GPU that has fallen off the bus, for example, makes the machine unfit.
  Status prepare_restart(const std::string& python) {
    say(kRestartInPlace);
    YETO_ASSIGN(Reply newer, insist({"spec", "", spec_.inputs.size()}));
    spec_.adjustments = std::move(newer.spec.adjustments);
    YETO_ASSIGN(const Hardware hardware, probe_this_machine());
    YETO_TRY(preflight(hardware, slot_, 0, 0));
    const bool has_devices = spec_.island.device_on(slot_).accelerator && loads_model();
    return has_devices ? ask_python_if_fit(python) : Unit{};
  }

  bool is_told_to_stop() const {
    return is_learner_running_ && orders_.learner.stop &&
           orders_.learner.start == beat_.learner_start;
  }

  bool loads_model() const {
    const IslandSpec& island = spec_.island;
    return island.trains() || island.teaches() || island.program.back() == "yeto.rl.rollout";
  }

  Status start_early() {
    const Result<Reply> early = decode_reply(read_text_file(kEarlySpec).value_or(""));
    if (!early) {
      return Unit{};
    }
    spec_ = early->spec;
    std::error_code problem;
    fs::remove(kEarlySpec, problem);
    if (!options_.install || !spec_.island.python.empty()) {
      return Unit{};
    }
    const Slot slot = parse_fleet(spec_.slot).fleet.slots.at(0);
    if (const auto hardware = probe_this_machine();
        !hardware || !preflight(*hardware, slot, 0, 0)) {
      return Unit{};  // The check is repeated when the controller can be told.
    }
    YETO_ASSIGN(const std::string python, find_python());
    return start_downloads(python);
  }

  Status start_downloads(const std::string& python) {
    YETO_ASSIGN(pip_, spawn("pip", {python, "-m", "yeto.node_install", spec_.extras}));
    if (loads_model()) {
      std::vector<std::string> argv = {python, "-m", "yeto._prefetch",
                                       spec_.island.teaches() ? "teacher" : "model"};
      argv.insert(argv.end(), spec_.flags.begin(), spec_.flags.end());
      YETO_ASSIGN(download_, spawn("the download of the weights", std::move(argv)));
    }
    return Unit{};
  }

  // The weights and the inputs arrive while pip runs. Nothing waits for the weights here.
  Status install_and_fetch(const std::string& python) {
    YETO_TRY(pip_ ? Unit{} : start_downloads(python));
    YETO_TRY(fetch_inputs());
    end_step("fetching the inputs");
    if (const int exit = await_exit(*pip_); exit != 0) {
      return fail(ErrorCode::kSetup, strf("pip install failed with exit code {}", exit));
    }
    end_step("the rest of the package installation");
    return Unit{};
  }

  void end_step(const char* name) {
    const Nanos now = monotonic_now();
    say(strf("start-up: {} took {:.1f} s", name, seconds(now - std::exchange(step_began_, now))));
  }

  // --- getting in

  Status enrol() {
    YETO_ASSIGN(const Reply reply, insist({.method = "enrol", .bytes = credentials_.public_key()}));
    if (!options_.name.empty()) {
      say("node name: " + options_.name);
    }
    return take_certificate(reply.bytes);
  }

  Status take_certificate(const std::string& certificate) {
    next_renewal_ = monotonic_now() + kRenewal;
    link_.reconnect();
    return credentials_.take_certificate(certificate);
  }

  Status learn_spec() {
    const std::string offered = options_.offered ? options_.offered->text() : "";
    // The padding shows a path that drops large packets before the ticket is used.
    const std::string padding(options_.offered ? 8192 : 0, 'p');
    YETO_ASSIGN(Reply reply, insist({.method = "spec", .name = offered, .bytes = padding}));
    const double ahead_s = wall_now() - reply.orders.time;
    spec_ = std::move(reply.spec);
    const FleetParse parsed = parse_fleet(spec_.slot);
    if (spec_.version != options_.version || !parsed.errors.empty()) {
      return fail(
          ErrorCode::kNodeUnfit,
          strf("the run uses yeto {}, but this machine has {}", spec_.version, options_.version),
          "", "install Yeto from the same wheel or commit as the run; see yeto --build-id");
    }
    for (std::size_t page = spec_.inputs.size(); page == kInputsPerMessage;) {
      YETO_ASSIGN(const Reply more, insist({"spec", offered, spec_.inputs.size()}));
      page = more.spec.inputs.size();
      spec_.inputs.insert(spec_.inputs.end(), more.spec.inputs.begin(), more.spec.inputs.end());
    }
    slot_ = parsed.fleet.slots.front();
    YETO_TRY(secrets_.take(spec_));
    spec_.env.push_back(secrets_.variable());
    if (options_.offered || slot_.is_rented()) {  // The folder may be that of an earlier run.
      InputFetcher::remove_stale_files(spec_.inputs);
    }
    YETO_ASSIGN(const double bytes, inputs_.plan(spec_.inputs, variable("YETO_SHARED_DIR")));
    YETO_ASSIGN(const Hardware hardware, probe_this_machine());
    say(strf("island {}, node {} of {}; {} of input files", spec_.seat, spec_.rank, spec_.slot,
             human_bytes(bytes)));
    return preflight(hardware, slot_, bytes, ahead_s);
  }

  Status renew_secrets() {
    YETO_ASSIGN(Reply newer, call({"spec", "", spec_.inputs.size()}));
    YETO_TRY(secrets_.take(newer.spec));
    if (rescuer_) {
      rescuer_->set_secrets(newer.spec.rescue.secrets);
    }
    spec_.secrets = std::move(newer.spec.secrets);
    spec_.rescue.secrets = std::move(newer.spec.rescue.secrets);
    secrets_id_ = orders_.secrets_id;
    return Unit{};
  }

  // What only the learner's libraries know: whether the cards work, and what the Hub will send.
  Status ask_python_if_fit(const std::string& python) {
    if (const std::string name = model_config_name(spec_); !name.empty()) {
      YETO_ASSIGN(const Reply config, insist({"get", name}));
      YETO_TRY(put_file("./model-config.json", config.bytes));  // The inputs come only later.
    }
    const fs::path verdict = "./unfit";
    YETO_ASSIGN(const int exit,
                supervise("yeto.preflight", preflight_argv(python, spec_, slot_, verdict)));
    if (exit == error_exit_code(ErrorCode::kNodeUnfit)) {
      return fail(ErrorCode::kNodeUnfit, read_text_file(verdict).value_or(
                                             "the preflight check failed; see the node's log"));
    }
    return Unit{};
  }

  // For the choice of the exchange and for later plans; a slow link makes no machine unfit.
  void probe_link() {
    const Result<LinkRates> link = measure_link([&](std::size_t up, std::size_t down) -> Status {
      YETO_TRY(call({.method = "probe", .offset = down, .bytes = std::string(up, 'p')}));
      return Unit{};
    });
    spec_.env.push_back(strf("YETO_NODE_UPLINK_KBIT={}", link ? link->up_kbit : 0));
    if (link) {
      beat_.link = *link;
      say(strf("link to the syncer: {} kbit/s up, {} kbit/s down, round trip {} us", link->up_kbit,
               link->down_kbit, link->rtt_us));
    }
  }

  Status fetch_inputs() { return inputs_.fetch_all(options_.copies); }

  void restore_kernels() {
    std::ranges::move(kernel_cache_env(kernels_.folder()), std::back_inserter(spec_.env));
    const Status fetched = kernels_.fetch_all([this](const Request& request) -> Result<Reply> {
      return pulse() ? call(request) : Reply{};
    });
    if (!fetched) {
      say("compiled kernels were not downloaded: " + fetched.error().what);
    }
  }

  // --- the cuts of an RL trainer

  // Outside the node's folder, which is deleted when the machine is released.
  fs::path rescued_cuts() const {
    return yeto_home() / "cuts" / options_.ticket.run_id / strf("seat-{}", spec_.seat);
  }

  Status restore_cut() {
    const fs::path root = cuts_folder(paths_, spec_.seat);
    const RelayCall patiently = [this](const Request& request) -> Result<Reply> {
      while (pulse()) {
        Result<Reply> reply = call(request);
        if (reply || reply.error().code == ErrorCode::kDamaged || !is_patient(reply.error())) {
          return reply;
        }
      }
      return fail(ErrorCode::kClosed, "the download was interrupted");
    };
    // A Slurm job has the folder of the job before it.
    const auto here =
        std::max(store::newest_snapshot_step(root), store::newest_snapshot_step(rescued_cuts()));
    YETO_TRY(fetch_cut(patiently, saved(SavedFolder::Kind::kCut), here));
    YETO_TRY(move_newest_cut(rescued_cuts(), root));
    std::error_code problem;
    fs::remove_all(rescued_cuts(), problem);
    return Unit{};
  }

  SavedFolder saved(SavedFolder::Kind kind) const { return {kind, paths_, spec_.seat}; }

  void start_uploader() {
    uploader_.emplace(saved(SavedFolder::Kind::kCut), link_.another(),
                      [this](const std::string& text) { say(text); });
  }

  // While the relay is away only --orphan-timeout applies, since a new controller may come.
  void save_last_cut() {
    const fs::path root = cuts_folder(paths_, spec_.seat);
    // Slurm may kill the job during the upload. SlurmProvider keeps a folder that has this mark.
    const fs::path mark = root / ".." / "unconfirmed";
    if (slot_.is_slurm() && store::newest_snapshot_step(root) > 0) {
      static_cast<void>(append_to(mark, "\n"));
    }
    uploader_->finish(!beat_.noticed);
    Nanos spent = 0;
    for (Nanos limit = kLastCut; !uploader_->finished() && spent < limit;) {
      const Nanos begun = monotonic_now();
      nap();
      if (const Status heard = beat(); heard) {
        static_cast<void>(ship(false));
        spent += monotonic_now() - begun;
      } else if (!is_patient(heard.error())) {
        break;
      }
      limit = std::max(limit, kLastCut + transfer_time(beat_.unsaved_bytes));
    }
    if (std::error_code problem; uploader_->finished()) {
      fs::remove(mark, problem);
    }
    beat_.unsaved_bytes = uploader_->unsaved_bytes();
    if (!uploader_->finished() && !slot_.is_slurm() && store::newest_snapshot_step(root) > 0) {
      if (rescuer_ && link_.is_away()) {
        rescuer_->keep_state();
      }
      const fs::path kept = move_newest_cut(root, rescued_cuts()) ? rescued_cuts() : root;
      say(strf(
          "the controller has not confirmed the newest snapshot; it stays on this machine in {}",
          kept.string()));
    }
    uploader_.reset();
  }

  // --- the island's program

  Result<std::vector<std::string>> program_argv(const std::string& python) {
    const bool several = slot_.nodes > 1;
    if (several && spec_.rank == 0) {
      YETO_ASSIGN(const net::Address master, free_port(link_.own_host()));
      beat_.master = master.text();
    }
    const bool needs_syncer = spec_.island.trains();
    while (pulse() &&
           ((needs_syncer && orders_.syncer_port == 0) || (several && orders_.master.empty()))) {
      nap();
    }
    if (needs_syncer && !leaving_ && !options_.offered) {
      // The controller may have changed the exchange before it started the syncer.
      YETO_ASSIGN(Reply newer, insist({"spec", "", spec_.inputs.size()}));
      spec_.flags = std::move(newer.spec.flags);
    }
    std::vector<std::string> out = {python};
    if (several) {
      YETO_ASSIGN(const net::Address master, net::parse_address(orders_.master));
      out = rendezvous_argv(python, spec_, slot_, master);
      // Else gloo takes what the host's name resolves to, which is often loopback. --env comes
      // first.
      spec_.env.push_back("GLOO_SOCKET_IFNAME=" + interface_of(link_.own_host()));
      // Else torchrun kills its ranks 30 s after a signal, whatever --preempt-grace says.
      spec_.env.push_back(strf("TORCH_ELASTIC_SHUTDOWN_TIMEOUT={}", notice_time() / kSecond));
    }
    out.insert(out.end(), spec_.island.program.begin(), spec_.island.program.end());
    out.insert(out.end(), spec_.flags.begin(), spec_.flags.end());
    return out;
  }

  // How long a program may still run after a preemption notice.
  Nanos notice_time() const { return std::max(kDrain, from_seconds(preemption_notice_s(slot_))); }

  // Runs a program to its end, with heartbeats meanwhile.
  Result<int> supervise(const std::string& name, std::vector<std::string> argv) {
    if (leaving_) {
      return kExitPreempted;
    }
    YETO_ASSIGN(const Handle handle, spawn(name, std::move(argv)));
    return await_exit(handle);
  }

  Result<Handle> spawn(const std::string& name, std::vector<std::string> argv) {
    say("starting " + name);
    if (notice_signals_all(slot_)) {
      argv = with_term_blocked(std::move(argv));
    }
    Intent intent{name, std::move(argv), spec_.env, log_};
    intent.env.insert(intent.env.end(), spec_.adjustments.begin(), spec_.adjustments.end());
    intent.env.insert(intent.env.end(), spec_.secrets.begin(), spec_.secrets.end());
    return spawner_.create(std::move(intent));
  }

  int await_exit(Handle handle) {
    SpawnReport report;
    std::optional<Urgency> asked;
    for (Nanos asked_at = 0; report.state == SpawnState::kUp; nap()) {
      const bool must_end = (!pulse() || is_told_to_stop()) && !may_have_been_signalled();
      if (must_end && (!asked || urgency() > *asked)) {
        asked = urgency();
        asked_at = monotonic_now();
        if (asked == Urgency::kAfterPush || notice_signals_all(slot_)) {
          ::kill(static_cast<pid_t>(handle.pid), SIGINT);
        } else {
          spawner_.signal(handle, Force::kAsk);  // A learner ends at once at its second signal.
        }
      } else if (asked && monotonic_now() > asked_at + time_to_end(*asked)) {
        spawner_.signal(handle, Force::kKill);
      }
      report = spawner_.observe(handle);
    }
    spawner_.signal(handle, Force::kKill);
    return leaving_ && report.exit != 0 ? kExitPreempted
                                        : report.exit.value_or(128 + report.signal);
  }

  Urgency urgency() const {
    if (is_told_to_stop() && orders_.learner.at_once) {
      return Urgency::kAtOnce;
    }
    const Urgency wanted = options_.urgency();
    const bool may_push = signalled_ && is_learner_running_;
    return may_push ? wanted : std::max(wanted, Urgency::kAfterSnapshot);
  }

  Nanos time_to_end(Urgency how) const {
    return how == Urgency::kAfterPush ? kLastPush
           : how == Urgency::kAtOnce  ? kFarewellMessage
           : beat_.noticed            ? notice_time()
                                      : kDrain;
  }

  // `yeto down` signals every process on a host. A second signal would end the learner before its
  // last snapshot, which an orphan needs.
  bool may_have_been_signalled() const {
    return rescuer_ && link_.is_away() && signalled_ && slot_.cloud == "ssh" &&
           monotonic_now() < *signalled_ + kHostKillDelay;
  }

  // --- without a controller

  Nanos orphan_delay() const { return std::min(kOrphanDelay, from_seconds(spec_.orphan_s) / 2); }

  // Called from the rescuer's thread.
  bool is_orphaned() const {
    const Nanos now = monotonic_now();
    const bool is_ending = options_.must_leave() || preempted_;
    return now - last_contact() > orphan_delay() ||
           (is_ending && now - link_.heard_at() > 3 * kBeat);
  }

  // A controller enforces the limits itself.
  bool is_past_limit() const {
    const Nanos silence = monotonic_now() - link_.heard_at();
    const Nanos reserve = slot_.is_rented() ? kShutdownTime : 0;
    return link_.is_away() && orders_.limit_s >= 0 && silence > orphan_delay() &&
           seconds(silence + reserve) > orders_.limit_s;
  }

  // --- the relay

  // Does what is due. False once the node is to leave; it still beats then.
  bool pulse() {
    const Nanos now = monotonic_now();
    if (options_.must_leave() && !signalled_) {
      signalled_ = now;
      next_beat_ = now;
      beat_.noticed = true;  // a signal is all the notice that Modal gives
      leave("received a termination signal");
    }
    if (slot_.cloud == "aws" && slot_.has("spot") && now >= next_notice_ && !leaving_) {
      next_notice_ = now + from_seconds(kNoticePollS);
      if (aws_gives_notice()) {
        beat_.noticed = true;
        preempted_ = true;
        leave("the spot instance is being preempted");
      }
    }
    // A learner that steps has heard the syncer lately: alone it pauses.
    if (const std::uint64_t size = size_of(paths_.metrics(spec_.seat));
        std::exchange(metrics_bytes_, size) != size && !leaving_) {
      stepped_at_ = now;
    }
    if (now - last_contact() > from_seconds(spec_.orphan_s)) {
      leave("no contact with the relay or the syncer (--orphan-timeout)");
    }
    if (is_past_limit()) {
      leave("no contact with the relay, and --max-hours or --max-cost is nearly reached");
    }
    // The syncer needs the description for its checkpoint, however short the run is.
    if (now >= next_beat_ ||
        (reached_ && !files_.has_sent("description") && size_of(paths_.description()) > 0)) {
      reached_ = beat() && ship(false);
      const bool is_awaited = owes_state() || (versions_ && versions_->is_awaited());
      next_beat_ = monotonic_now() + (reached_ && is_awaited ? 0 : kBeat);
      if (versions_) {
        versions_->release_learner_if_stuck();
      }
      if (bucket_) {
        bucket_->keep_running();
        follow_bucket();
      }
    }
    echo_log();
    return !leaving_;
  }

  Status beat() {
    beat_.heartbeat = heartbeat_stamp(paths_.heartbeat(spec_.seat));
    beat_.unsaved_bytes = uploader_ ? uploader_->unsaved_bytes() : beat_.unsaved_bytes;
    beat_.finish = size_of(paths_.stop()) > 0;
    const Result<Reply> reply = call({.method = "beat", .beat = beat_});
    if (!reply) {
      if (is_for_good(reply.error())) {
        leave(reply.error().what);
      }
      return fail(reply.error());
    }
    if (reply->orders.epoch < orders_.epoch) {
      return fail(ErrorCode::kFenced, "the reply came from a controller that has been replaced");
    }
    orders_ = reply->orders;
    keep_backup();
    if (!orders_.signpost.empty()) {
      link_.set_signpost(orders_.signpost);
    }
    if (orders_.drain) {
      leave("requested by the controller");
    }
    const std::string endpoint =
        endpoint_json(options_.ticket.run_id,
                      orders_.syncer_host.empty() ? link_.relay().host : orders_.syncer_host,
                      orders_.shares_port ? link_.relay().port : orders_.syncer_port);
    const bool known =
        orders_.syncer_port == 0 || read_text_file(paths_.endpoint_json()) == endpoint;
    YETO_TRY(known ? Unit{} : write_file_atomic(paths_.endpoint_json(), endpoint));
    YETO_TRY(orders_.secrets_id == secrets_id_ || options_.offered ? Unit{} : renew_secrets());
    if (monotonic_now() < next_renewal_) {
      return Unit{};
    }
    YETO_ASSIGN(const Reply renewed, call({.method = "renew", .bytes = credentials_.public_key()}));
    return take_certificate(renewed.bytes);
  }

  void keep_backup() {
    if (!backup_ && beat_.keeps_state && orders_.backup_every_s > 0) {
      backup_.emplace(paths_, link_.another(), [this](const std::string& text) { say(text); });
    }
    if (backup_) {
      backup_->set_interval(from_seconds(orders_.backup_every_s));
      beat_.backup_problem = backup_->problem();
    }
  }

  Status meet_controller() {
    if (controller_ == orders_.controller) {
      return Unit{};
    }
    if (controller_ != 0) {
      YETO_TRY(files_.start_over());
      senders_.clear();
      if (versions_) {
        versions_->offer_again();
      }
      has_new_controller_ = true;
      kernels_.offer_again();
    }
    controller_ = orders_.controller;
    controller_since_ = monotonic_now();
    return Unit{};
  }

  bool uses_bucket() const { return !spec_.bucket.versions.empty(); }
  // While the bucket fails, snapshots and versions go to the relay.
  void follow_bucket() {
    if (std::exchange(bucket_fails_, bucket_->has_failed()) == bucket_fails_) {
      return;
    }
    uploader_.reset();
    versions_.reset();
    if (bucket_fails_) {
      start_uploader();
    }
  }
  // Then the controller keeps its state.
  bool trains_alone() const { return spec_.rescue.snapshots && !spec_.cuts && !uses_bucket(); }

  bool owes_state() const {
    return orders_.collects_state && beat_.keeps_state && beat_.state_sent_to != orders_.controller;
  }

  // Sends a part of what the successor of a lost head needs before its syncer starts.
  Status send_state() {
    // The metrics say how far the lost head had come. Weights go before optimizer state.
    YETO_TRY(files_.send_lines("metrics", paths_.metrics(spec_.seat), true));
    YETO_TRY(has_result_ ? send_result(paths_.result(spec_.seat)) : Unit{});
    YETO_ASSIGN(const bool has_checkpoint, send_saved(SavedFolder::Kind::kCheckpoint));
    YETO_ASSIGN(const bool has_snapshot, trains_alone() || (spec_.cuts && has_result_)
                                             ? send_saved(SavedFolder::Kind::kCut)
                                             : true);
    YETO_ASSIGN(const bool has_versions,
                has_checkpoint&& has_snapshot ? send_versions(true) : false);
    for (bool more = has_versions; more;) {
      YETO_ASSIGN(more, kernels_.send_next(relay_));
      YETO_TRY(beat());
    }
    if (has_versions && (!uploader_ || uploader_->is_confirmed_since(controller_since_))) {
      beat_.state_sent_to = controller_;
    }
    return Unit{};
  }

  Status ship(bool last) {
    YETO_TRY(last ? beat() : Unit{});
    while (last && owes_state()) {
      YETO_TRY(ship(false));
      YETO_TRY(beat());
    }
    YETO_TRY(meet_controller());
    YETO_TRY(files_.send_whole("description", paths_.description()));
    if (owes_state()) {
      return send_state();
    }
    YETO_TRY(send_folder(paths_.samples(spec_.seat)));
    YETO_TRY(files_.send_lines("metrics", paths_.metrics(spec_.seat), last));
    YETO_TRY(files_.send_lines("log", log_, last));
    if (spec_.rank == 0 && !last && !leaving_) {
      YETO_TRY(kernels_.send_next(relay_));
    }
    if (last) {
      return ship_results();
    }
    YETO_TRY(send_versions(false));
    return Unit{};
  }

  // A whole model is made of the syncer's checkpoint instead, where that alone is enough.
  Status ship_results() {
    const bool described = checkpoint_is_enough(paths_) && !uses_bucket();
    YETO_TRY(send_result(described ? paths_.adapter(spec_.seat) : paths_.result(spec_.seat)));
    for (bool is_sent = false; !is_sent;) {
      YETO_ASSIGN(is_sent, send_versions(true));
      YETO_TRY(beat());
    }
    return Unit{};
  }

  // These two send a part, and return whether they are done.
  Result<bool> send_saved(SavedFolder::Kind kind) {
    VersionSender& sender = senders_.try_emplace(kind, saved(kind)).first->second;
    return sender.step(relay_, VersionSender::Pace::kUrgent);
  }
  Result<bool> send_versions(bool is_last) {
    if ((beat_.keeps_state || spec_.uploads_versions) && !versions_ &&
        (!uses_bucket() || bucket_fails_)) {
      versions_.emplace(paths_, spec_.seat);
    }
    return versions_ ? versions_->step(relay_, is_last) : true;
  }

  Status send_result(const fs::path& folder) {
    return uses_bucket() && !has_result_ ? Unit{} : send_folder(folder, !is_result_in_bucket_);
  }
  Status send_folder(const fs::path& folder, bool with_weights = true) {
    const fs::path island = paths_.island(spec_.seat);
    for (const FileEntry& file : files_in(island, folder)) {
      if (with_weights || !artifact::is_weights_file(file.name)) {
        YETO_TRY(files_.send_whole(file.name, island / file.name));
      }
    }
    return Unit{};
  }

  // The exit comes last: the machine is given back as soon as it is heard.
  void report_end(int exit) {
    const std::string unfit = std::exchange(beat_.unfit, "");
    has_result_ =
        exit == 0 && beat_.keeps_state && spec_.island.trains() &&
        (trains_alone() || size_of(paths_.result(spec_.seat) / artifact::kManifestName) > 0);
    if (!beat_.noticed) {  // After a preemption, the run continues elsewhere.
      release_held_versions(paths_);
    }
    const std::uint64_t of_cuts = beat_.unsaved_bytes;
    for (const fs::path& folder : {paths_.result(spec_.seat), paths_.island(spec_.seat) / "best"}) {
      for (const FileEntry& file : files_in(folder, folder)) {
        beat_.unsaved_bytes += file.bytes;  // The machine is kept for as long as they may take.
      }
    }
    beat_.unsaved_bytes += versions_ ? versions_->unsent_saved_bytes() : 0;
    if (bucket_) {  // The child gives up by itself when its upload makes no progress.
      const BucketUploader::Arrived arrived = bucket_->finish(has_result_, [this] {
        static_cast<void>(append_to(paths_.heartbeat(spec_.seat), "\n"));
        const Status heard = beat();
        return heard || !is_past_limit();
      });
      is_result_in_bucket_ = arrived.result;
      bucket_fails_ = !arrived.versions || arrived.result != has_result_;
    }
    Status shipped = ship(true);
    while (!shipped && is_patient(shipped.error())) {
      shipped = ship(true);
    }
    beat_ = {.exit = exit,
             .unfit = unfit,
             .unsaved_bytes = shipped ? of_cuts : beat_.unsaved_bytes,
             .keeps_state = has_result_ && spec_.stays,
             .state_sent_to = beat_.state_sent_to,
             .restarts = beat_.restarts,
             .failure = beat_.failure};
    if (insist({.method = "beat", .beat = beat_}) && spec_.stays) {
      stay();
    }
  }

  // Clouds end a machine whose daemon has ended. The successor of a lost head gets the result.
  void stay() {
    for (Status heard = beat(); heard ? !options_.must_leave() : is_patient(heard.error());
         heard = beat()) {
      if (heard && owes_state()) {
        static_cast<void>(ship(true));  // It is repeated after the next beat.
      }
      if (heard && fetch_next_boot(relay_).value_or(false)) {
        return;
      }
      ::poll(nullptr, 0, 1000);
    }
  }

  Result<Reply> call(const Request& request) { return link_.call(request); }
  Nanos last_contact() const { return std::max(link_.heard_at(), stepped_at_.load()); }

  Result<Reply> insist(const Request& request) {
    Result<Reply> reply = call(request);
    while (!reply && is_patient(reply.error())) {
      reply = call(request);
    }
    return reply;
  }

  Nanos patience() const {
    if (!options_.offered) {
      return from_seconds(spec_.orphan_s);
    }
    return std::max(kJoinPatience, credentials_.is_enrolled() && !run_has_ended_
                                       ? from_seconds(spec_.recover_s)
                                       : 0);
  }

  // Whether to try again; it has waited a moment then.
  bool is_patient(const Error& error) {
    if (is_for_good(error) || options_.must_leave() ||
        monotonic_now() - last_contact() > patience() || is_past_limit()) {
      return false;
    }
    if (std::exchange(trouble_, error.what) != error.what) {
      print_err(strf("waiting for the relay at {} for up to {}: {}\n", error.where,
                     human_seconds(seconds(patience())), error.what));
    }
    ::poll(nullptr, 0, 1000);
    return true;
  }

  void leave(const std::string& why) {
    if (!std::exchange(leaving_, true)) {
      say("shutting down: " + why);
    }
  }
  void say(const std::string& text) const {
    static_cast<void>(append_to(
        log_, strf("{} node: {}{}", utc_text(wall_now()), text, text.ends_with('\n') ? "" : "\n")));
  }
  // Shows the user of `yeto join` what is new in the log.
  void echo_log() {
    if (options_.offered) {
      const std::string text = read_chunk(log_, echoed_).value_or("");
      echoed_ += text.size();
      print_err(text);
    }
  }

  const NodeOptions& options_;
  const RunPaths paths_{"."};
  const fs::path log_ = "./node.log";
  std::uint64_t echoed_ = 0;
  NodeCredentials credentials_{paths_, options_.ticket, options_.offered.has_value()};
  bool is_learner_running_ = false, run_has_ended_ = false;
  RelayLink link_{paths_, options_.ticket, credentials_,
                  [this](const std::string& text) { say(text); }};
  LocalSpawner spawner_;
  NodeSpec spec_;
  Slot slot_;
  Beat beat_;
  Orders orders_;
  std::string trouble_;
  std::uint64_t metrics_bytes_ = 0;
  std::atomic<Nanos> stepped_at_ = 0;  // The learner has heard the syncer then.
  std::atomic<bool> preempted_ = false;
  std::optional<Nanos> signalled_;
  Nanos step_began_ = monotonic_now();
  std::optional<Handle> pip_;
  std::optional<Handle> download_;  // Of the weights.
  Nanos next_beat_ = 0, next_notice_ = 0;
  Nanos next_renewal_ = 0;
  NodeSecrets secrets_{paths_};
  std::uint64_t secrets_id_ = 0;
  bool reached_ = false, leaving_ = false;
  const RelayCall relay_ = [this](const Request& request) { return call(request); };
  FileSender files_{relay_, [this] { return beat(); }, secrets_};
  std::uint64_t controller_ = 0;  // The one that `files_` and `senders_` are about.
  Nanos controller_since_ = 0;
  std::map<SavedFolder::Kind, VersionSender> senders_;
  std::optional<VersionUploader> versions_;
  std::optional<BucketUploader> bucket_;
  InputFetcher inputs_{{[this](const Request& request) { return insist(request); },
                        [this] { return pulse(); },
                        [this](const std::string& text) { say(text); }}};
  KernelArchives kernels_{"./kernel-archives"};
  bool has_new_controller_ = false;
  bool has_result_ = false;
  bool bucket_fails_ = false, is_result_in_bucket_ = false;
  std::optional<CutUploader> uploader_;
  std::optional<BackupKeeper> backup_;
  std::optional<Rescuer> rescuer_;
};

}  // namespace

Result<int> run_node(const NodeOptions& options) { return Node(options).run(); }
Result<NodeSpec> look_at_run(const NodeOptions& options) { return Node(options).look(); }

}  // namespace yeto::fleet
