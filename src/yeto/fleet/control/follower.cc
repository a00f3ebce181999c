// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/follower.h"

#include <poll.h>

#include "yeto/artifact/manifest.h"
#include "yeto/artifact/send.h"
#include "yeto/base/words.h"
#include "yeto/fleet/control/backup.h"
#include "yeto/fleet/control/boot.h"
#include "yeto/fleet/control/early_islands.h"
#include "yeto/fleet/control/head_lease.h"
#include "yeto/fleet/control/head_loss.h"
#include "yeto/fleet/control/rescued.h"
#include "yeto/fleet/control/run_machines.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/control/stored_checkpoint.h"
#include "yeto/fleet/control/stored_cuts.h"
#include "yeto/fleet/control/stored_versions.h"
#include "yeto/fleet/control/temporary_bucket.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/bucket_places.h"
#include "yeto/fleet/run/commands.h"
#include "yeto/fleet/run/delivery.h"
#include "yeto/fleet/run/registry.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

void discard(const fs::path& path) {
  std::error_code problem;
  fs::remove_all(path, problem);
}

Status brief_successor(const RunPaths& paths, const RunRecord& record, const RunPaths& successor) {
  std::string steps;
  for (const RunVersion& version :
       list_versions(paths, record).value_or(local_versions(paths, record))) {
    steps += version.is_best() ? "" : strf("{} ", version.step().value_or(0));
  }
  YETO_TRY(put_file(successor.versions_elsewhere(), steps));
  return put_file(successor.replaces_head(), "\n");
}

Nanos time_stopped(const RunPaths& paths) {
  const Ledger ledger(read_journal(paths.far().journal()).value_or(std::vector<JournalEntry>()));
  const Rental* head = ledger.newest(kHeadSeat);
  return head != nullptr ? head->stopped_for : 0;
}

// The state that the run would have had if its teardown had succeeded.
void restore_outcome(StoredState& state) {
  state.state = *std::exchange(state.outcome, std::nullopt);
  state.exit = std::exchange(state.outcome_exit, std::nullopt);
  state.phase.clear();
  state.error = state.exit == 0 ? "" : "see yeto logs " + state.name;
}

fs::path end_not_stored_file(const RunPaths& paths) { return paths.root / "end-not-stored"; }

Status push_known_end(const RunPaths& paths, const RunRecord& record) {
  if (check_name(record.run_spec().places.control.text(), record.name)) {
    return Unit{};
  }
  YETO_ASSIGN(const auto store, ControlStore::of(paths, record));
  YETO_ASSIGN(const bool ahead, store->is_ahead());
  YETO_TRY(ahead ? Unit{} : store->take());
  return ahead ? Unit{} : store->push(ControlStore::Depth::kLogs, true);
}

}  // namespace

void store_known_end(const RunPaths& paths, const RunRecord& record) {
  if (!record.has_control_store() || push_known_end(paths, record)) {
    discard(end_not_stored_file(paths));
  } else {
    static_cast<void>(put_file(end_not_stored_file(paths), record.run_id));
  }
}

void retry_storing_end(const RunPaths& paths) {
  if (size_of(end_not_stored_file(paths)) == 0) {
    return;
  }
  const Result<FileLock> lock = lock_run(paths, kSecond);
  if (const Result<RunRecord> record = read_run_record(paths); lock && record && has_ended(paths)) {
    store_known_end(paths, *record);
  }
}

bool has_ended(const RunPaths& paths) {
  const RunState state = read_state(paths).value_or(StoredState{}).state;
  return is_terminal(state) || state == RunState::kTeardownIncomplete;
}

bool is_submitter(const RunPaths& paths) { return size_of(paths.far().journal()) > 0; }

double last_heard(const RunPaths& paths) {
  return number_of(read_text_file(paths.heard()).value_or("")).value_or(0);
}

Status Follower::start_head(Head which, const std::function<bool()>& go_on) {
  EarlyIslands islands(paths_, record_);
  if (which == Head::kFirst) {
    YETO_TRY(put_file(paths_.heard(), "0"));
    YETO_TRY(end_head(kHeadTeardown));
    YETO_TRY(islands.start());
  }
  discard(paths_.far().state_json());
  YETO_ASSIGN(const std::vector<JournalEntry> entries, read_journal(paths_.far().journal()));
  YETO_ASSIGN(Journal journal, Journal::open(paths_.far().journal()));
  Providers providers(paths_.known_hosts(), cloud_options(record_));
  const auto fill = [&](const Machine& machine, const fs::path& folder) -> Status {
    YETO_TRY(islands.await_handover());
    YETO_TRY(fill_for_head(paths_, record_, machine, folder));
    return which == Head::kSuccessor ? brief_successor(paths_, record_, {folder / "run"}) : Unit{};
  };
  Renter renter(paths_, Rentals(head_config(record_), entries, steady_wall_now()), journal,
                providers, {.fill = fill});
  // The journal of earlier heads may be on another machine, and their names must not be used again.
  const auto of_run = read_journal(paths_.journal()).value_or(std::vector<JournalEntry>());
  if (which != Head::kKept) {
    renter.rentals().start(
        kHeadSeat, static_cast<int>(std::ranges::count(of_run, "controller", &JournalEntry::kind)));
  }
  Status going = Unit{};
  const Feed feed = [&](const Event& event) {
    if (const auto* none = std::get_if<event::NoMachine>(&event)) {
      going = fail(ErrorCode::kNoCapacity, "cannot start the head node: " + none->why, "",
                   which == Head::kFirst ? "choose another location with --syncer-region"
                                         : "try again: yeto launch --resume-run " + record_.name);
    } else if (const auto* exited = std::get_if<event::Exited>(&event)) {
      going = fail(ErrorCode::kSetup, "the head node did not start: " + exited->boot_failure, "",
                   strf("yeto logs {} --stream provision", record_.name));
    }
  };
  while (going && (islands.is_active() || !from_head() || !read_state(paths_.far()))) {
    if (!go_on()) {
      going = fail(ErrorCode::kClosed, "the launch was interrupted");
      break;
    }
    ::poll(nullptr, 0, 200);
    renter.step(feed);
    islands.step(renter.rentals().ledger().newest(kHeadSeat),
                 relay_address().map(&net::Address::text).value_or(""));
  }
  islands.abandon();
  if (const auto wheels = going.and_then([&](Unit) { return call({"list", "wheels"}); })) {
    static_cast<void>(  // Without it, the next head node builds one again.
        cache_built_wheels(paths_, wheels->files, std::bind_front(&Follower::fetch_whole, this)));
  }
  return going;
}

Result<std::vector<std::string>> Follower::end_head(Nanos limit) const {
  RentConfig config = head_config(record_);
  config.teardown = limit;
  return give_back(paths_, record_, config, paths_.far().journal());
}

Result<Rental> Follower::running_head() const {
  YETO_ASSIGN(const std::vector<JournalEntry> entries, read_journal(paths_.far().journal()));
  const Ledger ledger(entries);
  const Rental* head = ledger.newest(kHeadSeat);
  if (head == nullptr || !head->id || head->ending) {
    return fail(ErrorCode::kNotFound, "this machine has no record of the run's head node",
                paths_.root.string());
  }
  return *head;
}

Result<net::Address> Follower::relay_address() const {
  YETO_ASSIGN(const Rental head, running_head());
  return head_endpoints(record_, head.address).relay;
}

Result<Reply> Follower::call(const Request& request) {
  YETO_ASSIGN(const net::Address address, relay_address());
  if (!client_ || client_->address() != address) {
    YETO_ASSIGN(auto tls, load_tls(paths_, "controller"));
    client_.emplace(address, std::move(tls), record_.run_id);
  }
  Result<Reply> reply = client_->call(request);
  head_answered_ = head_answered_ || reply.has_value();
  return reply;
}

Status Follower::ask_down() {
  YETO_TRY(call({"down"}));
  return Unit{};
}

Status Follower::follow(ControlStore::Depth depth, AtEnd at_end,
                        const std::function<Status()>& release_head) {
  head_answered_ = false;
  const bool submitter = is_submitter(paths_);
  if (submitter && has_ended(paths_)) {
    const bool is_over = is_terminal(read_state(paths_).value_or(StoredState{}).state);
    return is_over && at_end == AtEnd::kDeliver ? release_temporary_bucket(paths_) : Unit{};
  }
  Status heard = from_head();
  if (heard && is_head_woken() && !has_ended(paths_.far()) && at_end == AtEnd::kDeliver) {
    // Its controller has failed before the end. Once its files are here, it is a lost head.
    YETO_ASSIGN(StoredState unfinished, read_state(paths_.far()));
    YETO_TRY(save_end(unfinished, true));
    head_answered_ = false;
    YETO_TRY(end_head(kHeadTeardown));
    return Unit{};
  }
  if (!heard && record_.has_control_store()) {
    heard = from_store(depth);
  }
  Result<StoredState> state = read_state(paths_.far());
  if (!state) {
    return heard;
  }
  const bool ended = has_ended(paths_.far());
  // The head's login may have expired, and this machine's may be able to end the islands.
  const bool has_leftovers = submitter && ended && state->outcome && !clouds_of(record_).empty();
  if (has_leftovers) {
    restore_outcome(*state);
  }
  if (submitter && (ended || state->phase == run_phase_name(RunPhase::kKept))) {
    if (at_end == AtEnd::kOnlyReport) {  // Storing the end would say that it has been delivered.
      return size_of(paths_.fetched()) > 0 && !ended
                 ? heard
                 : fail(
                       ErrorCode::kDelivery,
                       strf("training has ended; yeto status {} fetches the result", record_.name));
    }
    YETO_TRY(save_end(*state, ended));
  } else if (submitter && state->outcome && head_answered_ && at_end != AtEnd::kOnlyReport) {
    YETO_TRY(save_end(*state, false));
    static_cast<void>(call({"fetched"}));  // An island waits for this. The next call repeats it.
  } else if (state->artifact.empty() && size_of(paths_.fetched()) > 0) {  // it delivers anew
    discard(paths_.fetched());
    std::error_code problem;
    fs::rename(paths_.artifacts(), paths_.artifacts_before(static_cast<int>(state->seq)), problem);
  }
  if (submitter && ended) {
    state->spent_usd += cost_since_end(*state);
    YETO_TRY(release_head && !has_leftovers ? release_head() : end_machines(*state, has_leftovers));
  }
  if (submitter && is_terminal(state->state)) {
    return close_run(*state);
  }
  YETO_TRY(write_state(paths_, *state));
  return is_terminal(state->state)
             ? Registry(paths_.root.parent_path()).release(record_.name, record_.run_id)
             : heard;
}

Status Follower::end_machines(StoredState& state, bool with_islands) const {
  YETO_ASSIGN(std::vector<std::string> left, end_head(kHeadTeardown));
  if (left.empty() && with_islands) {
    RentConfig config = rent_config(record_);
    config.teardown = kHeadTeardown;
    YETO_ASSIGN(left, give_back(paths_, record_, config, paths_.journal()));
  }
  if (!left.empty()) {
    state.state = RunState::kTeardownIncomplete;
    state.exit = error_exit_code(ErrorCode::kTeardown);
    state.error = left_text(left);
  }
  return Unit{};
}

// A run is over even if its temporary bucket stays: the next command tries again.
Status Follower::close_run(const StoredState& state) const {
  remove_rescued(paths_, record_, state);
  discard_checkpoint(paths_, record_, state);
  Status released = release_temporary_bucket(paths_);
  YETO_TRY(write_state(paths_, state));
  release_output(paths_, record_);
  store_known_end(paths_, read_run_record(paths_).value_or(record_));
  YETO_TRY(Registry(paths_.root.parent_path()).release(record_.name, record_.run_id));
  return released;
}

// The head's wait for this machine, and the download of its checkpoint.
double Follower::cost_since_end(const StoredState& state) const {
  const PricedSlot head = head_offer(record_);
  const double until = head_answered_ ? wall_now() : last_heard(paths_);
  const Nanos waited = from_seconds(until - state.updated_at) - time_stopped(paths_);
  return usd_of(head.usd_h + disks_usd_h(head.slot), waited) +
         final_download_gb_ * egress_between(head.slot, {});
}

Status Follower::from_head() {
  if (!lease_hosts(record_).empty()) {
    YETO_ASSIGN(const Rental head, running_head());
    const Status renewed = renew_lease(paths_, head.name(), std::bind_front(&Follower::call, this));
    if (!renewed && renewed.error().code != ErrorCode::kRefused) {  // It has no lease.
      return renewed;
    }
  }
  if (const Result<std::string> stop = read_text_file(paths_.stop())) {
    YETO_TRY(call({.method = "stop", .bytes = *stop}));
    discard(paths_.stop());
  }
  YETO_ASSIGN(const Reply state, call({"get", paths_.state_json().filename()}));
  YETO_ASSIGN(const Reply listed, call({"list"}));
  for (const FileEntry& file : listed.files) {
    const fs::path here = paths_.root / file.name;
    if (!is_plain_name(file.name) || here == paths_.state_json() ||
        (size_of(here) == file.bytes && here != paths_.status_json())) {
      continue;
    }
    const bool grown = file.name.find('/') != std::string::npos && size_of(here) < file.bytes;
    YETO_TRY(grown ? client_->download(file.name, here) : fetch_whole(file.name, here));
  }
  YETO_TRY(put_file(paths_.far().state_json(), state.bytes));
  if (is_head_woken() && !has_ended(paths_.far())) {
    return Unit{};  // That is no sign of life of a controller.
  }
  return put_file(paths_.heard(), strf("{:.0f}", wall_now()));
}

Status Follower::from_store(ControlStore::Depth depth) {
  if (!store_) {
    YETO_ASSIGN(store_, ControlStore::of(paths_, record_));
  }
  if (const Result<std::string> stop = read_text_file(paths_.stop())) {
    YETO_TRY(store_->put_stop(*stop));
    discard(paths_.stop());
  }
  YETO_ASSIGN(const double renewed, store_->pull(depth, paths_.far().state_json()));
  return put_file(paths_.heard(), strf("{:.0f}", renewed));
}

Status Follower::fetch_whole(const std::string& name, const fs::path& to) {
  const fs::path part = paths_.incoming() / "part";
  discard(part);
  YETO_TRY(client_->download(name, part));
  return move_file(part, to);
}

Status Follower::fetch_folder(const fs::path& folder, std::string_view suffix) {
  YETO_ASSIGN(const Reply listed, call({"list", folder.lexically_relative(paths_.root)}));
  for (const FileEntry& file : listed.files) {
    if (is_plain_name(file.name) && file.name.ends_with(suffix)) {
      YETO_TRY(fetch_whole(file.name, paths_.root / file.name));
    }
  }
  return Unit{};
}

// An interrupted download continues, if the head still has the same manifest.
Status Follower::fetch_artifact() {
  YETO_ASSIGN(const Reply listed, call({"list", paths_.artifacts().filename()}));
  const RunPaths parts{paths_.incoming() / "result"};
  const std::string manifest = paths_.artifacts().filename() / artifact::kManifestName;
  if (std::ranges::count(listed.files, manifest, &FileEntry::name) == 0) {
    return Unit{};
  }
  const std::string earlier = read_text_file(parts.root / manifest).value_or("");
  YETO_TRY(fetch_whole(manifest, parts.root / manifest));
  if (read_text_file(parts.root / manifest) != earlier) {
    discard(parts.root);
    YETO_TRY(fetch_whole(manifest, parts.root / manifest));
  }
  for (const FileEntry& file : listed.files) {
    if (is_plain_name(file.name)) {
      YETO_TRY(client_->download(file.name, parts.root / file.name));
    }
  }
  // A power cut may have damaged the earlier part. The next attempt then starts over.
  Status whole = verify_artifact(parts.artifacts(), weights_of(record_));
  for (const FileEntry& file : files_in(parts.root, parts.artifacts())) {
    YETO_TRY(whole ? move_file(parts.root / file.name, paths_.root / file.name) : Unit{});
  }
  discard(parts.root);
  return whole;
}

// A head whose store has all of them terminates itself, so one that has stopped has more.
Status Follower::fetch_checkpoints(const StoredState& state) {
  if (!head_answered_ && record_.has_control_store() && head_offer(record_).slot.is_rented() &&
      LostHead(paths_, record_).examine().fate == HeadFate::kIdle) {
    return fail(ErrorCode::kUnreachable, "it has stopped");
  }
  return fetch_final_state(
      paths_, record_,
      [this](const Request& request) {
        Result<Reply> reply = call(request);
        final_download_gb_ += reply ? static_cast<double>(reply->bytes.size()) / 1e9 : 0;
        return reply;
      },
      !discards_checkpoint(record_, state));
}

// All that would be lost with the head. The result comes first, since it is much the smaller.
Status Follower::save_end(StoredState& state, bool last) {
  if (const Status fetched = fetch_result(state, last); !fetched) {
    return fail(
        ErrorCode::kDelivery, "cannot download the result of the run: " + fetched.error().what,
        fetched.error().where,
        strf("yeto status {0} retries; yeto down {0} --discard-artifact discards the result",
             record_.name));
  }
  if (const Status fetched = last ? fetch_checkpoints(state) : Unit{}; !fetched) {
    return fail(
        ErrorCode::kDelivery,
        strf("the head node is kept, because its checkpoint cannot be downloaded: {}{}",
             fetched.error().what,
             state.artifact.empty() ? "" : "; the result is in " + state.artifact),
        fetched.error().where,
        strf("yeto status {0} retries; yeto down {0} --discard-artifact terminates the head, and "
             "then the run cannot be resumed",
             record_.name));
  }
  return Unit{};
}

// The artifact, an offline W&B run and TensorBoard's files. Before the `last` time, while machines
// are kept, only the artifact.
Status Follower::fetch_result(StoredState& state, bool last) {
  if (!last && size_of(paths_.fetched()) > 0) {
    return publish_result(state);
  }
  const bool stored = record_.has_control_store();
  const bool sent = !state.artifact.empty() && !state.artifact.starts_with('/');
  const Result<Reply> there = call({"list"});
  if (there) {
    if (!sent && size_of(paths_.fetched()) == 0 &&
        !verify_artifact(paths_.artifacts(), weights_of(record_))) {
      YETO_TRY(fetch_artifact());
    }
    if (sent) {  // yeto status and yeto compare read the scores here.
      discard(paths_.far().artifacts());
      for (const std::string_view name :
           {artifact::kManifestName, std::string_view("summary.json")}) {
        (void)fetch_whole(paths_.artifacts().filename() / name, paths_.far().artifacts() / name);
      }
    }
    if (last && record_.run_spec().wandb == WandbMode::kOffline) {
      discard(paths_.wandb());  // The head has written the whole run again.
      YETO_TRY(fetch_folder(paths_.wandb(), ".wandb"));
    }
    if (last && record_.run_spec().writes_tensorboard) {
      discard(paths_.root / "tensorboard");
      YETO_TRY(fetch_folder(paths_.root / "tensorboard", ""));
    }
  } else if (stored) {
    YETO_TRY(from_store(ControlStore::Depth::kResult));
  } else if (!sent && relay_address()) {
    return fail(there.error());
  }
  return sent || state.artifact.empty() ? Unit{} : publish_result(state);
}

// Once: where machines are kept, its owner may have used it long before the end.
Status Follower::publish_result(StoredState& state) const {
  if (const Result<std::string> place = read_text_file(paths_.fetched())) {
    state.artifact = *place;
    return Unit{};
  }
  if (const std::optional<BucketPlaces> bucket = bucket_places_of(record_)) {
    YETO_TRY(artifact::fetch_missing_weights(paths_.artifacts(), bucket->result));
  }
  YETO_TRY(verify_artifact(paths_.artifacts()));
  const Result<fs::path> place = publish_artifact(paths_, paths_.artifacts(), record_.output);
  state.artifact = place.value_or(paths_.artifacts()).string();
  if (!place) {  // it is safe in the run's folder, so the head may go
    state.error = place.error().what;
    state.exit = error_exit_code(ErrorCode::kDelivery);
    state.state = state.state == RunState::kSucceeded ? RunState::kFailed : state.state;
  }
  return place ? put_file(paths_.fetched(), state.artifact) : Unit{};
}

}  // namespace yeto::fleet
