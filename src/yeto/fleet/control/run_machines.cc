// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/run_machines.h"

#include <poll.h>

#include <cstdlib>
#include <limits>

#include "yeto/artifact/send.h"
#include "yeto/base/log.h"
#include "yeto/base/rng.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/fleet/control/boot.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/handover.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/control/job_files.h"
#include "yeto/fleet/control/rescued.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/control/stored_checkpoint.h"
#include "yeto/fleet/providers/local.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/renewed_login.h"
#include "yeto/fleet/run/bucket_places.h"
#include "yeto/fleet/run/commands.h"
#include "yeto/fleet/run/crash_reports.h"
#include "yeto/fleet/run/delivery.h"
#include "yeto/fleet/run/link_check.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/run/registry.h"

namespace yeto::fleet {
namespace {

constexpr const char* kWho = "controller";
constexpr Nanos kFirstRenewal = 10 * kSecond;
constexpr Nanos kFarewell = 30 * kSecond;  // for those who have joined to hear of the end
constexpr Nanos kCollectingIdleMax = 180 * kSecond;
constexpr Nanos kLauncherSilenceMin = 15 * kSecond;
constexpr double kStopTimeMaxS = 86'400;
constexpr Nanos kTrafficTick = 60 * kSecond;
constexpr Nanos kSigning = 900 * kSecond;  // a signature ends with the credentials that made it

}  // namespace

RunMachines::RunMachines(RunPaths paths, RunRecord record, Provider* provider)
    : paths_(std::move(paths)),
      record_(std::move(record)),
      providers_(paths_.known_hosts(), cloud_options(record_)),
      provider_(provider != nullptr ? *provider : providers_),
      desk_(paths_, record_, [this](int seat, const Slot& slot) {
        RunRecord current = record_;
        apply_exchange_choice(paths_, current);
        NodeSpec spec = node_spec(current, seat, slot);
        spec.adjustments = read_adjustments(paths_, seat).variables();
        spec.inputs = inputs_;
        spec.rescue = rescue_spec(paths_, current, seat, slot);
        const MutexLock lock(secrets_mutex_);
        spec.secrets = node_secrets_.empty() ? spec.secrets : node_secrets_;
        if (!spec.rescue.output.empty()) {
          spec.rescue.secrets = rescue_secrets_;
        }
        return spec;
      }) {}

RunMachines::~RunMachines() { ended_ = true; }

Status RunMachines::hold_lease() {
  std::vector<std::string> hosts = lease_hosts(record_);
  if (hosts.empty() || has_ended(paths_)) {
    return Unit{};
  }
  Board board;
  board.paused = true;
  desk_.post(std::move(board));
  YETO_TRY(listen());  // The launching machine can grant the lease too.
  lease_.emplace(paths_, std::move(hosts));
  const auto await_lease = [this](Nanos end) {
    while (lease_->state() == HeadLease::State::kAwaited && monotonic_now() < end) {
      ::poll(nullptr, 0, 50);
    }
  };
  await_lease(monotonic_now() + kFirstRenewal);
  const auto syncer = read_state(paths_).value_or(StoredState{}).syncer.handle;
  const std::string location = read_location(paths_);
  if (fenced() && syncer && !location.empty() && owns_process(paths_, location, *syncer)) {
    LocalSpawner().signal(*syncer, Force::kKill);  // It has outlived a killed controller.
  }
  await_lease(std::numeric_limits<Nanos>::max());
  return Unit{};
}

HeadLease::State RunMachines::end_lease() {
  const HeadLease::State state = lease_ ? lease_->release() : HeadLease::State::kHeld;
  if (state == HeadLease::State::kRevoked) {
    lease_->vacate_host();
  }
  return state;
}

bool RunMachines::fenced() const {
  return (store_ && store_->fenced()) || (lease_ && lease_->state() != HeadLease::State::kHeld);
}

Status RunMachines::take_run() {
  YETO_ASSIGN(auto store, ControlStore::of(paths_, record_));
  if (store) {
    YETO_TRY(store->take());
    store_ = std::move(store);
    store_thread_ = JoiningThread([this] { keep_store(); });
  }
  if (store_ && !bucket_places_of(record_)) {
    // The summary reports the best version, and it may be the result.
    if (const Status pulled = pull_version(paths_, record_, "best"); !pulled) {
      log(LogLevel::kWarn, kWho, "cannot download the best version: {}", pulled.error().what);
    }
    versions_.emplace(paths_, record_, [this] { return fenced(); });
  }
  for (int seat = 0; seat < seats_with_cuts(record_); ++seat) {
    const auto [at, added] =
        cuts_.try_emplace(seat, paths_, record_, seat, [this] { return fenced(); });
    CutMirror& mirror = at->second;
    YETO_TRY(added ? mirror.start() : Unit{});
    // A node waits for its cut at the relay, but a local trainer reads the folder at once.
    YETO_TRY(mirror.is_downloading() && !record_.offers.contains(seat) ? mirror.synchronize()
                                                                       : Unit{});
  }
  return Unit{};
}

Result<event::Restored> RunMachines::open(Journal& journal, std::span<const JournalEntry> entries) {
  RentConfig config = rent_config(record_);
  if (const JournalParts parts = split_where_resumed(entries); !parts.before.empty()) {
    config.began = from_seconds(parts.before.back().ts);
  }
  std::error_code problem;
  collects_state_ = std::filesystem::exists(paths_.replaces_head(), problem);
  config.no_cut_off_before = collects_state_ ? steady_wall_now() + kSuccessorGrace : 0;
  if (record_.run_spec().trains_alone()) {  // The next measurement may be hours away.
    state_upload_s_ = read_state(paths_).value_or(StoredState{}).state_upload_s;
  }
  if (record_.has_nodes()) {
    secrets_thread_ = JoiningThread(
        [this, login = renewed_login(), wait = renew_secrets()] { keep_secrets(login, wait); });
  }
  const RentHooks hooks{
      [this] { return store_ ? store_->push(ControlStore::Depth::kState) : Unit{}; },
      [this](const Machine& machine, const std::filesystem::path& folder) {
        return fill_for_island(paths_, record_, machine, folder);
      },
      secrets_for(Holder::kHead, record_.run_spec())};
  renter_.emplace(paths_, Rentals(std::move(config), entries, steady_wall_now()), journal,
                  provider_, hooks);
  post_board();  // before any node can ask
  YETO_TRY(listen());
  renter_->rentals().set_relay_address(read_text_file(paths_.relay_address()).value_or(""));
  event::Restored restored = renter_->rentals().restored();
  if (collects_state_) {
    collect_state();
    const SyncerStatus status = read_syncer_status(paths_.status_json()).value_or(SyncerStatus{});
    Witnesses witnesses = backups_.witnesses();
    witnesses.knows_end |= status.phase == "ended";
    witnesses.copy_age = from_seconds(wall_now() - std::max(status.updated_at, record_.created_at));
    restored.unseen_training = unseen_training(witnesses);
  }
  return restored;
}

// The islands may have a newer checkpoint or cut than the launching machine has given this head.
void RunMachines::collect_state() {
  log(LogLevel::kInfo, kWho,
      "the head node was lost and is replaced; collecting the newest state from the islands");
  std::vector<Event> events;
  std::error_code problem;
  for (Nanos progress_at = monotonic_now();; ::poll(nullptr, 0, 50)) {
    if (fenced()) {
      return;
    }
    step([&](const Event& event) { events.push_back(event); });
    const std::vector<int> awaited = backups_.awaited(renter_->rentals(), desk_.id());
    if (awaited.empty() || down_requested() || std::filesystem::exists(paths_.down(), problem)) {
      break;
    }
    const std::set<int> uploaders = count_folder_traffic();
    if (std::ranges::any_of(awaited, [&](int seat) { return uploaders.contains(seat); })) {
      progress_at = monotonic_now();
    } else if (monotonic_now() - progress_at > kCollectingIdleMax) {
      log(LogLevel::kWarn, kWho, "continuing without the state of island {}", awaited.front());
      break;
    }
  }
  early_events_ = std::move(events);
  collects_state_ = false;
  post_board();
  std::filesystem::remove(paths_.replaces_head(), problem);
  if (const CheckpointManifest newest = local_checkpoint(paths_).value_or(std::nullopt)) {
    log(LogLevel::kInfo, kWho, "the newest checkpoint has global step {}",
        newest->state.global_step);
  }
}

Status RunMachines::listen() {
  if (relay_ || !record_.has_nodes()) {
    return Unit{};
  }
  YETO_ASSIGN(inputs_, read_inputs(paths_));
  YETO_ASSIGN(const auto tls, load_tls(paths_, "syncer"));
  const net::Address syncer = listen_address(record_);
  // Where any port will do, that of the controller before is the one that nodes know.
  const std::string before = read_text_file(paths_.relay_address()).value_or(":0");
  const int port =
      syncer.port != 0 ? relay_port(record_) : std::atoi(before.c_str() + (before.rfind(':') + 1));
  auto relay = Relay::open({syncer.host, static_cast<std::uint16_t>(port)}, tls, desk_);
  YETO_ASSIGN(relay_,
              relay || syncer.port != 0 ? std::move(relay) : Relay::open(syncer, tls, desk_));
  net::Address address = head_endpoints(record_, variable("YETO_HEAD_ADDRESS")).relay;
  address.port = syncer.port != 0 ? address.port : relay_->port();
  log(LogLevel::kInfo, kWho, "relay at {}; timeouts: {}", address.text(), timeouts_text(record_));
  return put_file(paths_.relay_address(), address.text());
}

void RunMachines::step(const Feed& feed) {
  if (fenced()) {
    return;
  }
  for (const Event& event : std::exchange(early_events_, {})) {
    feed(event);
  }
  for (const auto& [node, beat] : desk_.take_beats()) {
    backups_.hear(node, beat);
    note_link(node, beat.link);
    // A finished island is not done until a new head has its result.
    const bool has_exited = beat.exit >= 0 && !(collects_state_ && beat.keeps_state);
    const bool has_result =
        has_exited && beat.keeps_state && can_hold_result(record_, slot_of(node.seat));
    renter_->rentals().hear(
        {node.seat, node.attempt, node.rank, has_exited ? std::optional(beat.exit) : std::nullopt,
         beat.unfit, beat.noticed, beat.unsaved_bytes, has_result, beat.learner_start,
         beat.learner_exit >= 0 ? std::optional(beat.learner_exit) : std::nullopt});
    // Any node of a trainer may be the one that still downloads.
    if (beat.heartbeat != 0 && record_.offers.contains(node.seat) &&
        (node.rank == 0 || (record_.spec(node.seat).trains() &&
                            std::exchange(heartbeats_[node], beat.heartbeat) != beat.heartbeat))) {
      feed(event::HeartbeatSeen{node.seat, node.attempt, beat.heartbeat});
    }
  }
  if (monotonic_now() >= next_traffic_) {
    count_traffic();
  }
  if (monotonic_now() >= next_status_) {
    next_status_ = monotonic_now() + kSecond;
    const SyncerStatus status = read_syncer_status(paths_.status_json()).value_or(SyncerStatus{});
    const std::optional<double> upload_s = bucket_places_of(record_)
                                               ? read_last_metrics(paths_.metrics(0)).state_upload_s
                                               : status.state_upload_s;
    state_upload_s_ = upload_s ? upload_s : state_upload_s_;
    renter_->rentals().set_stop_cost(stop_cost(status));
    if (std::error_code problem;
        down_requested() || std::filesystem::exists(paths_.down(), problem)) {
      renter_->rentals().shorten_drains();
    }
    check_result_holder(status);
    watch_kept();
  }
  renter_->step(feed);
  post_board();
}

StopCost RunMachines::stop_cost(const SyncerStatus& status) const {
  if (status.phase != "training" ||
      (status.total_steps && status.global_step >= status.total_steps)) {
    return {};  // There is nothing to save yet, or it is being saved already.
  }
  double step_s = 0;
  for (int seat = 0; seat < record_.trainer_seats(); ++seat) {
    step_s = std::max(step_s, read_last_metrics(paths_.metrics(seat)).step_s.value_or(0));
  }
  // A final merge sends the weights up and down. With gradients, the syncer has them already.
  const std::uint64_t bytes =
      has_one_optimizer(record_.run_spec().exchange) ? status.state_bytes : 2 * status.weight_bytes;
  double upload_s = state_upload_s_.value_or(static_cast<double>(bytes) / kAssumedBytesPerS);
  if (bytes > 0 && bucket_places_of(record_)) {  // The island also uploads the result.
    upload_s *= 1 + static_cast<double>(status.weight_bytes) / static_cast<double>(bytes);
  }
  const double state_gb = static_cast<double>(status.state_bytes) / 1e9;
  return {from_seconds(std::min(step_s + upload_s, kStopTimeMaxS)),
          state_gb * egress_between(slot_of(0), slot_of(kHeadSeat))};
}

void RunMachines::check_result_holder(const SyncerStatus& status) {
  Rentals& rentals = renter_->rentals();
  if (!rentals.holds_result()) {
    return;
  }
  const StoredState state = read_state(paths_).value_or(StoredState{});
  // Some models cannot be exported from the checkpoint alone.
  const bool is_stored = status.phase == "ended" && status.copied_step >= status.global_step &&
                         checkpoint_is_enough(paths_);
  const Nanos silence_max = std::max(kLauncherSilenceMin, 4 * rent_config(record_).poll);
  rentals.note_result(
      {.in_store = is_stored,
       .has_arrived = Place(state.artifact).is_remote() || desk_.result_is_fetched(),
       .launcher_is_off = state.outcome && desk_.launcher_silence() > silence_max});
}

void RunMachines::watch_kept() {
  if (const std::string use = read_text_file(paths_.last_use()).value_or("");
      std::exchange(last_use_, use) != use) {
    renter_->rentals().note_use();
  }
  if (size_of(paths_.handed_over()) > 0) {
    renter_->rentals().hand_over_kept();
  }
}

// Of kHeadSeat: where the syncer is.
Slot RunMachines::slot_of(int seat) const {
  if (seat == kHeadSeat) {
    return record_.has_head() ? head_offer(record_).slot : Slot{};
  }
  const Rental* rental = renter_->rentals().ledger().newest(seat);
  return rental != nullptr ? parse_fleet(rental->offer).fleet.slots.at(0) : Slot{};
}

void RunMachines::note_link(NodePlace node, LinkRates link) {
  if (link.up_kbit > 0 && record_.offers.contains(node.seat) && measured_.insert(node).second) {
    const Slot head = slot_of(kHeadSeat);
    static_cast<void>(
        append_to(paths_.links(), link_line(node.seat, slot_of(node.seat).place(),
                                            head.is_rented() ? head.place() : head.cloud, link)));
  }
}

void RunMachines::post_board() {
  const MutexLock lock(mutex_);
  Board board{{}, store_ ? store_->epoch() : 0, closing_since_.has_value(), signpost_};
  for (const auto& [seat, holder] : renter_->rentals().holders()) {
    board.seats[seat] = {holder.attempt, holder.slot, holder.drain,
                         cuts_.contains(seat) && cuts_.at(seat).is_downloading()};
    board.seats[seat].learner = holder.learner;
  }
  board.collects_state = collects_state_;
  board.secrets_id = secrets_id_;
  const HeadEndpoints head = head_endpoints(record_, variable("YETO_HEAD_ADDRESS"));
  if (head.syncer != net::Address{head.relay.host, listen_address(record_).port}) {
    board.mapped_syncer = head.syncer;
  }
  if (!collects_state_ && !board.seats.empty()) {
    backups_.assign(board, slot_of(kHeadSeat), renter_->rentals().usd_h());
  }
  board.limit_s = renter_->rentals().seconds_to_limit().value_or(-1);
  desk_.post(std::move(board));
}

// Both ends pay for what they send. Where the tables know no price, the plan has said so.
void RunMachines::count_traffic() {
  const Nanos due = std::exchange(next_traffic_, monotonic_now() + kTrafficTick);
  const bool first = due == 0;
  const Slot here = slot_of(kHeadSeat);
  const SyncerStatus status = read_syncer_status(paths_.status_json()).value_or(SyncerStatus{});
  // Nobody reports the bytes that go to buckets, so they count as planned.
  double usd = status.phase == "training" ? usd_of(record_.store_usd_h, next_traffic_ - due) : 0;
  for (const SeatStatus& seat : status.seats) {
    const Slot there = slot_of(seat.seat);
    const auto add = [&](double usd_gb, double& counted, std::optional<std::int64_t> total) {
      const double before = std::exchange(counted, static_cast<double>(total.value_or(0)));
      const double bytes =
          counted >= before ? counted - before : counted;  // a new syncer counts anew
      usd += bytes / 1e9 * usd_gb;
    };
    add(egress_between(there, here), counted_[seat.seat].first, seat.bytes_pushed);
    add(egress_between(here, there), counted_[seat.seat].second, seat.bytes_received);
  }
  count_folder_traffic();
  usd += std::exchange(folders_usd_, 0);
  if (usd > 0 && !first) {  // the controller before has counted what is there at first
    renter_->rentals().add_traffic(usd);
  }
}

std::set<int> RunMachines::count_folder_traffic() {
  const Slot here = slot_of(kHeadSeat);
  std::set<int> uploaders;
  for (const auto& [peer, bytes] : desk_.take_folder_traffic()) {
    const auto [sent, received] = bytes;
    const Slot there = peer == Desk::kLauncher ? Slot{} : slot_of(peer);
    folders_usd_ +=
        (sent * egress_between(there, here) + received * egress_between(here, there)) / 1e9;
    if (sent > 0) {
      uploaders.insert(peer);
    }
  }
  return uploaders;
}

std::map<int, SavedCut> RunMachines::cuts() const {
  std::map<int, SavedCut> out;
  for (const auto& [seat, mirror] : cuts_) {
    out[seat] = {mirror.newest(), mirror.problem()};
  }
  // A lone island sends its snapshot after the loss of a head or a controller.
  if (record_.offers.contains(0) && record_.run_spec().trains_alone()) {
    out[0].rounds = store::newest_snapshot_step(cuts_folder(paths_, 0));
  }
  return out;
}

Status RunMachines::read_bucket(bool with_best_weights) {
  YETO_TRY(store_checkpoint(paths_, record_));
  return note_versions_in_bucket(paths_, record_, with_best_weights);
}

void RunMachines::describe(StoredState& state) const {
  const Rentals& rentals = renter_->rentals();
  state.usd_h = is_terminal(state.state) ? 0 : rentals.usd_h();
  state.spent_usd = rentals.spent_usd();
  state.max_cost_usd = rentals.limit_usd();
  state.stop_at_usd = rentals.stop_at_usd();
  state.state_upload_s = state_upload_s_;
  state.joined = desk_.joined_islands();
  if (closing_since_ && rentals.keeps_any()) {
    state.phase = run_phase_name(RunPhase::kKept);
  }
  for (StoredIsland& island : state.islands) {
    if (const Rental* rental = rentals.ledger().newest(island.id)) {
      island.offer = rental->offer;
      island.queue = rentals.queue_text(island.id);
    }
  }
}

bool RunMachines::close(bool down) {
  if (!closing_since_) {
    closing_since_ = monotonic_now();
    count_traffic();
  }
  if (down || !(renter_->rentals().keeps_any() || renter_->rentals().holds_result())) {
    renter_->rentals().close();
  }
  const bool closed = renter_->rentals().closed() &&
                      (desk_.joined().empty() || monotonic_now() - *closing_since_ > kFarewell);
  if (closed) {
    checkpoint_is_safe();  // before the state says that the head may be terminated
    if (renter_->rentals().left().empty() && !std::exchange(job_files_removed_, true)) {
      remove_job_files(providers_.slurm, record_, down);
    }
  }
  return closed;
}

// Uploads the last cuts, and a head's last checkpoint if its syncer has ended before the copy did.
// It also uploads the run's versions.
bool RunMachines::checkpoint_is_safe() {
  bool safe = !record_.has_head() || store_checkpoint(paths_, record_).has_value();
  // While its bucket failed, a lone island has sent its state here.
  safe = safe && !(bucket_places_of(record_) && rescued_snapshot(paths_, record_));
  safe = (!versions_ || versions_->synchronize()) && safe;
  for (auto& [seat, mirror] : cuts_) {
    safe = (mirror.is_downloading() || mirror.synchronize()) && safe;
  }
  return safe;
}

// A head whose result has nowhere else to go parks it.
ControlStore::Depth RunMachines::store_depth() const {
  const StoredState state = read_state(paths_).value_or(StoredState{});
  const bool undelivered =
      state.is_undelivered() ||
      (state.phase == run_phase_name(RunPhase::kKept) && state.artifact.empty());
  return record_.has_head() && (record_.output.empty() || undelivered)
             ? ControlStore::Depth::kResult
             : ControlStore::Depth::kLogs;
}

// A store that is away stops nothing that runs; only new machines wait for it.
void RunMachines::keep_store() {
  const Nanos period = std::min(from_seconds(kLeaseRenewS), rent_config(record_).poll);
  std::string stop;
  for (Nanos due = monotonic_now() + kSecond; !ended_ && !fenced(); ::poll(nullptr, 0, 100)) {
    if (monotonic_now() < due) {
      continue;
    }
    due = monotonic_now() + period;
    if (const Status kept = keep_signpost(); !kept) {  // first: logs may take minutes
      log(LogLevel::kWarn, kWho,
          "cannot publish the relay address, so islands could not reconnect to a replacement head "
          "node: {}",
          kept.error().what);
    }
    if (const Status pushed = store_->push(store_depth()); !pushed) {
      log(LogLevel::kWarn, kWho, "control store: {}", pushed.error().what);
    } else if (const std::string now = store_->get_stop().value_or(stop);
               now != stop && put_file(paths_.stop(), now)) {
      stop = now;
      due = monotonic_now() + kSecond;  // with the acknowledgement
    }
  }
}

Nanos RunMachines::renew_secrets() {
  Result<Handover> found = handover_for_nodes(record_);
  if (!found) {
    if (!ended_) {
      log(LogLevel::kWarn, kWho, "cannot get store credentials for the nodes: {}; {}",
          found.error().what, found.error().hint);
    }
    return 60 * kSecond;
  }
  // The launch has warned if there are none, and islands can train without them.
  Result<Handover> rescue = handover_for_rescue(record_);
  const MutexLock lock(secrets_mutex_);
  node_secrets_ = std::move(found->variables);
  if (rescue) {
    rescue_secrets_ = std::move(rescue->variables);
  }
  secrets_id_ = (random_u64() >> 12) + 1;
  const Nanos rescue_after = rescue ? rescue->renew_after : 60 * kSecond;
  const auto [sooner, later] = std::minmax(found->renew_after, rescue_after);
  return sooner > 0 ? sooner : later;
}

std::string RunMachines::renewed_login() const {
  return read_text_file(renewed_login_file(paths_)).value_or("");
}

// Nodes get new keys before those of a role or an SSO login expire, and after a newer login.
void RunMachines::keep_secrets(std::string login, Nanos wait) {
  const bridge::CancelScope scope([this] { return ended_.load(); });
  for (Nanos due = monotonic_now() + wait; !ended_; ::poll(nullptr, 0, 100)) {
    const std::string before = std::exchange(login, renewed_login());
    if (login != before || (wait > 0 && monotonic_now() >= due)) {
      wait = renew_secrets();
      due = monotonic_now() + wait;
    }
  }
}

// The next head has no login on rented machines, so they must look for it.
Status RunMachines::keep_signpost() {
  const std::string address = read_text_file(paths_.relay_address()).value_or(":");
  if (fenced() || !record_.has_head() || address.starts_with(':')) {
    return Unit{};
  }
  YETO_TRY(store_->put_relay(address));
  if (monotonic_now() >= next_signing_) {
    next_signing_ = monotonic_now() + kSigning / 10;
    YETO_ASSIGN(std::string url, signpost_url(record_));
    next_signing_ = monotonic_now() + kSigning;
    const MutexLock lock(mutex_);
    signpost_ = std::move(url);
  }
  return Unit{};
}

bool RunMachines::store_end() {
  const bool is_stored = push_end();
  // Until the store has a head's result, the checkpoint is what would be left of the run.
  if (is_stored || (!store_ && !record_.has_head() && !fenced())) {
    discard_checkpoint(paths_, record_, read_state(paths_).value_or(StoredState{}));
  }
  return is_stored;
}

bool RunMachines::push_end() {
  if (!store_ && record_.has_head() && !take_run()) {  // started again after the end
    return false;
  }
  return store_ && !fenced() && store_->push(store_depth(), true) && checkpoint_is_safe();
}

Result<std::vector<std::string>> give_back(const RunPaths& paths, const RunRecord& record,
                                           const RentConfig& config,
                                           const std::filesystem::path& journal_file,
                                           Provider* provider) {
  YETO_ASSIGN(const std::vector<JournalEntry> entries, read_journal(journal_file));
  YETO_ASSIGN(Journal journal, Journal::open(journal_file));
  Providers providers(paths.known_hosts(), cloud_options(record));
  providers.slurm.set_default_login(head_host(record));
  Renter renter(paths, Rentals(config, entries, steady_wall_now()), journal,
                provider != nullptr ? *provider : providers);
  for (renter.rentals().close(); !renter.rentals().closed(); ::poll(nullptr, 0, 50)) {
    renter.step([](const Event&) {});
  }
  if (renter.rentals().left().empty() && !config.offers.contains(kHeadSeat)) {
    remove_job_files(providers.slurm, record, /*is_down=*/true);
  }
  return renter.rentals().left();
}

}  // namespace yeto::fleet
