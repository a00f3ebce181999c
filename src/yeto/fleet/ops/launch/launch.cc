// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/launch/launch.h"

#include <algorithm>
#include <thread>

#include "yeto/artifact/draft.h"
#include "yeto/artifact/private_text.h"
#include "yeto/artifact/send.h"
#include "yeto/config/aliases.h"
#include "yeto/fleet/control/boot.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/handover.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/control/job_files.h"
#include "yeto/fleet/control/newer_login.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/control/temporary_bucket.h"
#include "yeto/fleet/control/wandb.h"
#include "yeto/fleet/ops/controller/controller_job.h"
#include "yeto/fleet/ops/controller/notify.h"
#include "yeto/fleet/ops/follow/head_takeover.h"
#include "yeto/fleet/ops/launch/launch_steps.h"
#include "yeto/fleet/ops/launch/output_claim.h"
#include "yeto/fleet/ops/offline.h"
#include "yeto/fleet/ops/stop/stop.h"
#include "yeto/fleet/providers/local.h"
#include "yeto/fleet/providers/process.h"
#include "yeto/fleet/run/delivery.h"
#include "yeto/fleet/run/location.h"
#include "yeto/fleet/run/ulid.h"
#include "yeto/fleet/shape/cost_limit.h"
#include "yeto/fleet/shape/exchange.h"
#include "yeto/fleet/shape/response_length.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/spec/backends.h"
#include "yeto/fleet/spec/conflicts.h"
#include "yeto/fleet/spec/rl_rules.h"
#include "yeto/fleet/spec/run_place.h"
#include "yeto/fleet/view/line_reader.h"

namespace yeto::fleet::ops {
namespace {

constexpr double kControllerTimeoutS = 10;
constexpr double kStoreTimeoutS = 120;  // The controller may ask a store or a login service first.

// Reports together all errors that need neither the model nor the network.
Checked check_line(config::ParsedLine line, Launch& launch, const Registry& registry) {
  FlagValues& flags = launch.record.flags = std::move(line.values);
  launch.notes = std::move(line.warnings);
  if (!line.errors.empty() && flags.has("config") && !flags.has("gpu")) {
    return fail(line.errors);  // The fleet may be in the file that was refused.
  }
  const std::vector<FlagError> refused = island_refusals(flags);
  const std::size_t islands =
      flags.has("gpu") && refused.empty() ? parse_fleet(flags.text("gpu")).fleet.slots.size() : 0;
  YETO_TRY(
      fail_if_any({line.errors, refused, launch_conflicts(flags, islands), plan_conflicts(flags),
                   machine_conflicts(flags), check_places(flags, registry)}));
  if (config::apply_limit_rule(flags)) {
    set_by_rule(flags, "epochs", "auto");  // The learner's check knows the data.
  }
  if (config::is_rl(flags)) {
    set_rl_sync(flags);
    choose_response_length(flags, launch.notes);
  }
  return Unit{};
}

void note_shared_cores(const RunRecord& record, Notes& notes) {
  int cores = 0;
  for (const Slot& slot : record.islands) {
    cores += slot.gpu == "cpu" && slot.cloud == "local" ? slot.nodes * slot.count : 0;
  }
  const int here = static_cast<int>(std::thread::hardware_concurrency());
  if (here > 0 && cores > here) {
    notes.push_back(
        strf("the islands ask for {} cores and will share the {} of this machine", cores, here));
  }
}

// A fragment that is merged only once or twice learns little from the other islands, so the
// interval is lowered if the planned steps would merge it fewer than four times.
void lower_sync_interval(Launch& launch) {
  constexpr std::int64_t kMergesWanted = 4;
  FlagValues& flags = launch.record.flags;
  const std::int64_t interval = flags.integer("sync-interval-steps");
  const std::int64_t steps = launch.check.steps.value_or(flags.integer("local-steps", -1));
  const std::int64_t lowered = std::max<std::int64_t>(1, steps / kMergesWanted);
  if (steps >= 0 && lowered < interval) {
    set_by_rule(flags, "sync-interval-steps", std::to_string(lowered));
    launch.notes.push_back(
        strf("--sync-interval-steps {} -> {}: an island makes about {} steps, and the weights "
             "should be averaged at least {} times",
             interval, lowered, steps, kMergesWanted));
  }
}

// An island leases the rows of several steps ahead, so in a very short run the first one to ask
// would get them all. An island that joins by itself may never come, and cannot have a fixed share.
void share_few_rows(Launch& launch) {
  constexpr std::int64_t kStepsLeased = 8;
  FlagValues& flags = launch.record.flags;
  const std::int64_t steps = launch.check.steps.value_or(kStepsLeased);
  const bool all_come = flags.integer("external-learners") == 0 &&
                        std::ranges::none_of(launch.record.islands,
                                             [](const Slot& slot) { return slot.has("optional"); });
  if (steps < kStepsLeased && flags.has("epochs") && launch.record.seats() > 1 && all_come &&
      flags.text("data-sharding") == "auto") {
    set_by_rule(flags, "data-sharding", "static");
  }
}

// The learner's check warns of the other limits, but does not know this one.
void warn_of_few_rounds(Launch& launch) {
  constexpr std::int64_t kStepsToLearn = 20;
  const FlagValues& flags = launch.record.flags;
  const std::int64_t steps = flags.integer("total-steps") * flags.integer("sync-interval-steps") /
                             flags.integer("fragments", 1);
  if (steps > 0 && steps < kStepsToLearn) {
    launch.notes.push_back(
        strf("the run may be too short to learn: --total-steps {} ends it after about {} optimizer "
             "steps per island; raise it, or use --epochs instead",
             flags.text("total-steps"), steps));
  }
}

double count_ranks(const RunRecord& record) {
  double ranks = 0;
  for (const Slot& slot : record.islands) {
    ranks += slot.nodes * trainer_ranks(record.flags, slot, slot_device(slot));
  }
  return ranks;
}

// An estimate has this warning already.
void warn_of_small_batch(Launch& launch) {
  // A lone island has no round trip to fill.
  const double per_rank = config::trains_alone(launch.record.flags) ? 1 : kSamplesPerGpuMin;
  const double batch_min = per_rank * count_ranks(launch.record);
  if (const double batch = launch.check.gradient_batch.value_or(batch_min);
      batch < batch_min && !launch.estimate) {
    launch.notes.push_back(small_batch_note(batch, batch_min));
  }
}

// Whether other machines can run this installation.
Status check_installation(Launch& launch) {
  if (!launch.record.offers.empty() || launch.record.has_head()) {
    YETO_ASSIGN(const std::string note, check_wheels(launch.record));
    if (!note.empty()) {
      launch.notes.push_back(note);
    }
  }
  return Unit{};
}

// A run that is taken over has machines already, and its controller is what ends them.
Status check_credentials(Launch& launch, const Context& context) {
  const FlagValues& flags = launch.record.flags;
  const Result<HandoverCheck> found = context.provider == nullptr && !contacts_nothing(flags)
                                          ? check_handover(launch.record)
                                          : HandoverCheck{};
  if (found) {
    std::ranges::copy(found->notes, std::back_inserter(launch.notes));
    std::ranges::copy(found->names, std::back_inserter(launch.secret_names));
  } else if (launch.kind == Launch::Kind::kTakeOver ||
             (config::is_rl(flags) && flags.on("dry-run"))) {
    launch.notes.push_back("a new launch would be refused: " + found.error().what);
  } else {
    return fail(found.error());
  }
  return Unit{};
}

// Where W&B's own variable forbids uploads, only --wandb-mode allows them. W&B never keeps a run
// from being taken over.
Status check_wandb(Launch& launch) {
  FlagValues& flags = launch.record.flags;
  const bool takes_over = launch.kind == Launch::Kind::kTakeOver;
  const std::string mode = variable("WANDB_MODE");
  const bool forbidden = !mode.empty() && mode != "online";
  if (flags.on("wandb") && forbidden && !flags.given("wandb-mode") && !takes_over) {
    set_by_rule(flags, "wandb-mode", "offline");
    launch.notes.push_back(strf("WANDB_MODE is {}: --wandb-mode offline", mode));
  }
  Result<WandbLogin> login = find_wandb_login(launch.record, !flags.on("offline"));
  if (!login && takes_over) {
    login = WandbLogin{.note = "nothing will be logged to W&B: " + login.error().what};
  }
  YETO_TRY(login);
  if (!login->note.empty()) {
    launch.notes.push_back(login->note);
  }
  for (const std::string& one : login->variables) {
    launch.secret_names.push_back(one.substr(0, one.find('=')));
  }
  return Unit{};
}

// A whole model has at least two bytes for each parameter.
std::uint64_t result_bytes_min(const Launch& launch) {
  const auto parameters = static_cast<std::uint64_t>(launch.check.parameters.value_or(0));
  return launch.record.flags.text("tuning") == "full" ? 2 * parameters : 0;
}

Checked check_output_space(const Launch& launch) {
  const std::string& output = launch.record.output;
  if (result_bytes_min(launch) == 0 || !output.starts_with('/')) {
    return Unit{};
  }
  const Status fits = artifact::check_room(output, result_bytes_min(launch));
  return fits ? Checked() : fail(value_error("output", output, fits.error()));
}

Status fill_folder(Launch& launch, const Registry& registry) {
  RunRecord& record = launch.record;
  const RunPaths& paths = launch.paths;
  YETO_TRY(write_secrets(paths, static_cast<int>(record.islands.size())));
  YETO_TRY(launch.start ? keep_parent(*launch.start, paths, record.flags) : Unit{});
  YETO_TRY(launch.code ? artifact::copy_files(RunPaths{launch.code->path()}.code(), paths.code())
                       : Unit{});
  const bool stored = record.flags.has("control-store");
  if (stored && !record.flags.has("checkpoint-copy")) {
    set_by_rule(record.flags, "checkpoint-copy", checkpoint_url(record));
  }
  YETO_TRY(write_run_record(paths, record));
  YETO_TRY(write_location(paths));
  if (record.has_nodes()) {
    YETO_TRY(write_credentials(paths, record));
    YETO_TRY(stage_inputs(paths, record));
  }
  YETO_TRY(record.offers.empty() ? Unit{} : make_wheels(paths));
  YETO_TRY(note_first_login(paths, record));
  YETO_TRY(launch.creates_bucket ? create_temporary_bucket(record) : Unit{});
  YETO_TRY(stored ? claim_name(paths, record) : Unit{});
  return registry.link_newest(record.name, paths);
}

// The result will have only the digests of these, and may be written on another machine.
void keep_private_texts(const FlagValues& flags) {
  for (const config::FlagName flag : config::FlagNames{"model", "system-prompt"}) {
    if (flags.has(flag)) {
      artifact::keep_text(flags.text(flag));
    }
  }
  for (const std::string& file : flags.list("model-file")) {
    artifact::keep_text(file);
  }
}

Status create_run(Launch& launch, const Registry& registry) {
  if (!is_kept_offline()) {
    YETO_TRY(artifact::reserve_repository(launch.record.output, send_options(launch.record.flags),
                                          result_bytes_min(launch)));
  }
  keep_private_texts(launch.record.flags);
  YETO_ASSIGN(launch.paths, registry.create(launch.record.name, launch.record.run_id));
  Status filled = fill_folder(launch, registry);
  if (std::error_code problem; !filled) {
    static_cast<void>(release_temporary_bucket(launch.paths, BucketContents::kDiscard));
    std::filesystem::remove_all(launch.paths.root, problem);
  }
  return filled;
}

Status start_head(const Launch& launch, const Context& context) {
  const RunPaths& paths = launch.paths;
  if (launch.kind == Launch::Kind::kTakeOver) {
    YETO_TRY(replace_silent_head(paths, context));
  } else {
    YETO_ASSIGN(const FileLock lock, lock_run(paths, 60 * kSecond));
    const auto is_wanted = [&] { return !context.interrupted(); };
    YETO_TRY(Follower(paths, launch.record).start_head(Follower::Head::kFirst, is_wanted));
  }
  return start_follower(paths, context);
}

// The controller has the run once it has written a state.
Status start_local_controller(const Launch& launch, const Context& context) {
  const RunPaths& paths = launch.paths;
  const auto writes = [&] { return read_state(paths).value_or(StoredState{}).seq; };
  const std::uint64_t before = writes();
  std::vector<std::string> argv = {context.program, "_controller", paths.root.string()};
  if (launch.waits) {
    argv.emplace_back("--signal-stops");
  }
  YETO_ASSIGN(const Handle controller, spawn_detached(argv, paths.controller_log()));
  const bool is_slow = launch.record.flags.has("control-store") || !launch.record.offers.empty();
  const Nanos end = monotonic_now() + from_seconds(is_slow ? kStoreTimeoutS : kControllerTimeoutS);
  while (monotonic_now() < end && is_alive(controller) && writes() <= before) {
    touch_heartbeat(paths);  // Until the controller does.
    context.sleep(0.02);
  }
  if (writes() > before) {
    return Unit{};
  }
  LocalSpawner().signal(controller, Force::kKill);
  return fail(ErrorCode::kUnreachable, "the controller did not start",
              paths.controller_log().string(),
              "the end of its log: " + last_lines(paths.controller_log(), 5));
}

Status start_control(const Launch& launch, const Context& context) {
  const RunRecord& record = launch.record;
  // A launch that was killed during its downloads has left no controller.
  if (launch.kind != Launch::Kind::kTakeOver ||
      !(record.has_head() || read_controller(launch.paths))) {
    YETO_TRY(fetch_for_jobs(launch.paths, record, [&](const std::string& text) {
      context.say(text);
      return !context.interrupted();
    }));
  }
  if (record.has_head()) {
    return start_head(launch, context);
  }
  const RunPaths& paths = launch.paths;
  YETO_TRY(record.has_controller_job() ? submit_controller_job(paths, record, context)
                                       : start_local_controller(launch, context));
  if (!launch.waits && !read_text_file(paths.notify_target()).value_or("").empty()) {
    static_cast<void>(spawn_detached(
        {context.program, "_controller", paths.root.string(), "--watch"}, paths.controller_log()));
  }
  return Unit{};
}

std::string head_text(const RunRecord& record) {
  const PricedSlot head = head_offer(record);
  return strf("{}, counted as {:.2f} $/h", head.slot.text(), head.usd_h);
}

// Checks model and data, and sets the automatic values that depend on them and on the exchange.
Checked settle_training(Launch& launch, const Context& context) {
  RunRecord& record = launch.record;
  if (!config::has_one_optimizer(record.flags)) {
    record.flags.forget("exchange");  // A record without it means weights.
    tune_weight_exchange(launch);
  }
  const bool has_no_limit = record.flags.has("epochs") && !record.flags.given("epochs");
  YETO_TRY(check_inputs_at_length(launch, context));
  YETO_TRY(check_output_space(launch));
  if (has_no_limit) {
    launch.notes.push_back("no training length was given, so the run uses --epochs " +
                           record.flags.text("epochs"));
  }
  std::ranges::copy(launch.check.warnings, std::back_inserter(launch.notes));
  pin_sources(record.flags, launch.check);
  allow_for_images(record);
  YETO_TRY(allow_for_parent(record));
  size_estimate(launch);
  if (config::has_one_optimizer(record.flags)) {
    warn_of_small_batch(launch);
  } else if (!config::is_rl(record.flags)) {
    lower_sync_interval(launch);
    share_few_rows(launch);
    warn_of_few_rounds(launch);
    if (record.seats() > 1) {
      launch.notes.emplace_back(
          "the islands exchange weights, so the result differs from one machine's, and depends on "
          "their number and speed");
    }
  }
  return Unit{};
}

// A head node cannot run the learner's check, so both outcomes are prepared here.
Checked settle_both_exchanges(Launch& launch, const Context& context) {
  Launch with_weights = launch;
  with_weights.record.flags.forget("exchange");
  YETO_TRY(settle_training(launch, context));
  Context quiet = context;
  quiet.say = [](const std::string&) {};
  const auto add_weights = [&]() -> Checked {
    YETO_TRY(settle_training(with_weights, quiet));
    YETO_TRY(add_link_check(launch, with_weights));
    return Unit{};
  };
  if (const Checked added = launch.record.check_json.empty() ? Unit{} : add_weights(); !added) {
    launch.notes.push_back("the run keeps gradients on slow links too: " +
                           added.error().errors.front().what);
  }
  return Unit{};
}

Outcome<Launch> prepare_run(config::ParsedLine line, const Context& context) {
  if (line.values.has("resume-run")) {
    YETO_ASSIGN(Launch resumed, prepare_resume(line, context));
    YETO_TRY(resumed.kind == Launch::Kind::kResume ? check_installation(resumed) : Unit{});
    if (resumed.kind == Launch::Kind::kResume) {
      YETO_TRY(costs_money(resumed.record) ? check_providers(resumed, context) : Unit{});
      YETO_TRY(check_before_renting(resumed, context));
    }
    if (resumed.kind == Launch::Kind::kResume || resumed.kind == Launch::Kind::kTakeOver) {
      YETO_TRY(check_wandb(resumed));
      YETO_TRY(check_credentials(resumed, context));
    }
    YETO_TRY(resumed.kind == Launch::Kind::kResume ? settle_lasting_place(resumed) : Unit{});
    return resumed;
  }
  Launch launch;
  RunRecord& record = launch.record;
  YETO_TRY(check_line(std::move(line), launch, context.registry));
  YETO_TRY(place_islands(launch, context));
  YETO_ASSIGN(record.programs, own_programs());
  record.name = record.flags.text("cluster-prefix");
  record.version = context.version;
  record.output = record.flags.text("output");
  note_shared_cores(record, launch.notes);
  YETO_TRY(check_installation(launch));
  YETO_TRY(check_wandb(launch));
  YETO_TRY(find_parent(launch, context));
  settle_lone_island(launch);
  YETO_TRY(chooses_by_links(launch) ? settle_both_exchanges(launch, context)
                                    : settle_training(launch, context));
  choose_gradient_codec(launch);
  if (!config::is_rl(record.flags)) {  // Only now: the check has nothing to find there.
    use_default_store(record.flags, StoreKind::kCache);
  }
  if (launch.start && !record.check_json.empty()) {
    YETO_TRY(compare_with_parent(*launch.start, record, launch.check, launch.notes));
  }
  YETO_TRY(settle_cost_limit(launch));
  YETO_TRY(check_before_renting(launch, context));
  YETO_TRY(check_credentials(launch, context));
  YETO_TRY(settle_lasting_place(launch));
  record.run_id = "<run-id>";
  launch.paths = {context.registry.dir() / (record.name + ".<run6>")};
  return launch;
}

}  // namespace

Outcome<Launch> prepare_launch(config::ParsedLine line, const Context& context) {
  const bool waits = line.values.on("wait");
  line.values.forget("wait");
  YETO_ASSIGN(Launch launch, prepare_run(line, context));
  launch.waits = waits;
  YETO_TRY(check_notify_target(context.notify, launch.record.has_head()));
  if (launch.record.has_head() && !context.notify.empty() && context.notify != "off") {
    launch.notes.emplace_back("--notify: the head node calls the webhook or runs the command");
  }
  for (std::string& note : launch.notes) {
    note = config::with_typed_names(std::move(note), launch.record.flags);
  }
  return launch;
}

Result<bool> confirm_cost(const Launch& launch, const FlagValues& given, const Context& context) {
  const RunRecord& record = launch.record;
  if (launch.kind == Launch::Kind::kTakeOver || launch.kind == Launch::Kind::kDeliver ||
      !costs_money(record)) {
    return true;
  }
  std::string notes;
  for (const std::string& note : launch.notes) {
    notes += strf("note       {}\n", note);
  }
  if (launch.kind == Launch::Kind::kResume && !launch.fleet_changed) {
    std::string fleets;
    for (const FlagName flag : kFleetFlags) {
      if (record.flags.has(flag)) {
        fleets += strf("{}{}", fleets.empty() ? "" : " and ", record.flags.text(flag));
      }
    }
    return context.ask(given,
                       strf("this rents {} again\n{}{}", fleets,
                            launch.estimate ? cost_limit_lines(*launch.estimate) : "", notes));
  }
  std::string text = launch.estimate ? plan_summary(*launch.estimate) : "";
  if (record.has_head() && !launch.estimate) {
    text += strf("head       {}\n", head_text(record));
  }
  return context.ask(given, text + notes);
}

Status write_run(Launch& launch, const Context& context) {
  if (launch.kind == Launch::Kind::kTakeOver) {
    return store_notify_target(launch.paths, context.notify);
  }
  if (launch.kind == Launch::Kind::kDeliver) {
    return deliver_again(launch);
  }
  const Registry& registry = context.registry;
  RunRecord& record = launch.record;
  YETO_ASSIGN(const FileLock lock, registry.lock_claims());
  if (const std::optional<FlagError> busy = busy_name(registry, record.name)) {
    return fail(busy->code, strf("{} ({})", busy->what, busy->why), "", busy->hints.front());
  }
  if (const std::optional<Claim> stale = registry.read_claim(record.name)) {
    YETO_TRY(registry.release(record.name, stale->run_id));
  }
  const bool is_new = launch.kind == Launch::Kind::kNew;
  if (is_new) {
    record.run_id = make_ulid();
    record.created_at = wall_now();
  } else {
    YETO_ASSIGN(launch.paths, registry.adopt(record.name, record.run_id, launch.paths));
  }
  YETO_TRY(claim_output(record, registry));
  const std::string folder = is_new ? strf("{}.{}", record.name, run6(record.run_id))
                                    : launch.paths.root.filename().string();
  YETO_TRY(registry.claim(record.name, {record.run_id, folder, own_handle(), wall_now()}));
  Status written = is_new ? create_run(launch, registry) : reopen_run(launch, context);
  written = written ? store_notify_target(launch.paths, context.notify) : written;
  if (!written) {
    artifact::release_prefix(record.output, record.run_id);
    YETO_TRY(registry.release(record.name, record.run_id));
  }
  return written;
}

Status start_run(const Launch& launch, const Context& context) {
  const RunRecord& record = launch.record;
  if (launch.kind == Launch::Kind::kDeliver) {
    return Unit{};
  }
  Status started = start_control(launch, context);
  if (started) {
    return started;
  }
  if (launch.kind == Launch::Kind::kTakeOver) {
    context.say(strf("the run may still have machines; see: yeto status {}\n", record.name));
    return started;
  }
  if (launch.kind == Launch::Kind::kResume && keeps_job_snapshots(record) && !record.has_head()) {
    // A teardown would remove the snapshots.
    context.say(strf("to try again: yeto launch --resume-run {}\n", record.name));
    return started;
  }
  // After Ctrl-C the user decides. If nobody can answer, nothing is terminated.
  if (context.interrupted() && !launch.waits && record.has_head() &&
      !context
           .ask({}, strf("\nthe head node ({}) and islands may be running; terminate "
                         "them now, or later with yeto down {}\n",
                         head_text(record), record.name))
           .value_or(false)) {
    return started;
  }
  if (const Status ended = tear_down(launch.paths, {}, context); !ended) {
    context.say(ended.error().text());
    return started;
  }
  StoredState state = read_state(launch.paths).value_or(StoredState{});
  state.state = RunState::kFailed;
  state.exit = error_exit_code(started.error().code);
  state.error = started.error().what;
  YETO_TRY(write_next_state(launch.paths, state));
  return started;
}

}  // namespace yeto::fleet::ops
