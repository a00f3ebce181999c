// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/head_loss.h"

#include <poll.h>

#include "yeto/artifact/send.h"
#include "yeto/base/log.h"
#include "yeto/base/words.h"
#include "yeto/fleet/control/backup.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/head_lease.h"
#include "yeto/fleet/control/rescued.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/sync/jobs/checkpoint.h"

namespace yeto::fleet {
namespace {

// The lost syncer may have been restarted since the last backup, and islands may hold weights of
// those terms. A store records all terms, so it needs no gap.
constexpr std::uint64_t kTermsSkipped = 1000;
constexpr Nanos kWakeTimeout = 120 * kSecond;

constexpr const char* kKillAndFindFolder = R"sh(
kill -9 $(ours) 2>/dev/null
[ ! -d "$dir/run" ] || echo "$dir/run"
)sh";

// Moves what the follower would have downloaded from the head.
Status take_results(const RunPaths& from, const RunPaths& to) {
  std::vector<FileEntry> files = shown_files(from);
  if (has_ended(from)) {
    std::ranges::move(files_in(from.root, from.artifacts()), std::back_inserter(files));
  }
  for (const FileEntry& file : files) {
    if (from.root / file.name != from.state_json()) {
      YETO_TRY(move_file(from.root / file.name, to.root / file.name));
    }
  }
  return has_ended(from) ? move_file(from.state_json(), to.far().state_json()) : Unit{};
}

Status skip_terms(const RunPaths& paths) {
  YETO_ASSIGN(const auto folder, store::LocalFolder::open(paths.checkpoint()));
  YETO_ASSIGN(const std::uint64_t term, sync::checkpoint::raise_term(*folder));
  YETO_TRY(sync::checkpoint::raise_term(*folder, term + kTermsSkipped));
  return Unit{};
}

}  // namespace

std::optional<HeadFinding> read_head_finding(const RunPaths& paths, double age_max_s) {
  const auto lines = split(read_text_file(paths.head_finding()).value_or(""), '\n');
  const double made_at = number_of(lines.front()).value_or(0);
  if (lines.size() < 3 || made_at < last_heard(paths) || wall_now() - made_at > age_max_s) {
    return std::nullopt;
  }
  return HeadFinding{static_cast<HeadFate>(std::atoi(lines[1].c_str())), lines[2]};
}

std::string discard_command(const std::string& run, const HeadFinding& finding) {
  const std::string command = strf("yeto down {} --discard-artifact", run);
  return finding.fate == HeadFate::kUnknown ? strf("{} --forget {}", command, run) : command;
}

std::vector<JournalEntry> head_replacements(const RunPaths& paths) {
  auto out = read_journal(paths.far().journal()).value_or(std::vector<JournalEntry>());
  std::erase_if(out, [](const JournalEntry& entry) { return entry.what != kHeadReplaced; });
  return out;
}

std::optional<StoredState> delivered_end(const RunPaths& paths) {
  StoredState state = read_state(paths.far()).value_or(StoredState{});
  if (const Result<std::string> place = read_text_file(paths.fetched())) {
    state.artifact = *place;
  } else if (!Place(state.artifact).is_remote()) {
    return std::nullopt;
  }
  if (state.outcome) {
    state.state = *std::exchange(state.outcome, std::nullopt);
    state.exit = std::exchange(state.outcome_exit, std::nullopt);
    state.phase.clear();
  }
  return is_terminal(state.state) ? std::optional(state) : std::nullopt;
}

LostHead::LostHead(RunPaths paths, RunRecord record)
    : paths_(std::move(paths)),
      record_(std::move(record)),
      providers_(paths_.known_hosts(), cloud_options(record_)) {
  providers_.slurm.set_default_login(head_host(record_));
}

HeadFinding LostHead::examine() {
  HeadFinding found = find_fate();
  const std::string text =
      strf("{:.3f}\n{}\n{}", wall_now(), static_cast<int>(found.fate), found.reason);
  static_cast<void>(put_file(paths_.head_finding(), text));
  return found;
}

HeadFinding LostHead::find_fate() {
  const Result<std::optional<Machine>> recorded = head_machine();
  if (!recorded) {
    return {HeadFate::kUnknown, recorded.error().what};
  }
  const std::optional<Machine>& head = *recorded;
  if (!head) {
    return {HeadFate::kGone, "its machine is gone"};
  }
  const Result<Presence> presence = providers_.observe(*head);
  if (!presence) {
    return head->slot.is_rented() ? HeadFinding{HeadFate::kUnknown, presence.error().what}
                                  : examine_host(*head, presence.error());
  }
  if (is_gone(*presence)) {
    return {HeadFate::kGone, "its machine is gone"};
  }
  if (const Result<Rental> rental = Follower(paths_, record_).running_head();
      rental && head->slot.is_rented() &&
      (rental->is_woken || (has_exited(*presence) && !can_continue_without_head()))) {
    return {HeadFate::kIdle, "it has stopped, and has kept its disk"};
  }
  if (has_exited(*presence)) {
    return {HeadFate::kGone, "its controller has exited"};
  }
  const Result<bool> has_islands = has_live_island();
  if (!has_islands) {
    return {HeadFate::kUnknown, has_islands.error().what};
  }
  if (head->slot.is_rented() && !*has_islands && !record_.has_control_store() &&
      last_heard(paths_) > 0) {
    return {HeadFate::kUnknown, "its machine still exists, and may have the only result"};
  }
  return {HeadFate::kSilent, "its machine still exists"};
}

HeadFinding LostHead::examine_host(const Machine& head, const Error& unreachable) {
  const auto unknown = [&](const std::string& why) {
    return HeadFinding{HeadFate::kUnknown, strf("{}; {}", unreachable.what, why)};
  };
  if (const Status expired = check_lease_expired(paths_, record_, head.name); !expired) {
    return unknown(expired.error().what);
  }
  if (!record_.has_control_store() && list_islands().value_or(std::vector<Machine>()).empty()) {
    return unknown("it has released its islands, and may have the only result");
  }
  const std::vector<std::string> hosts = lease_hosts(record_);
  for (const std::string& from : hosts) {
    const auto is_reached = [&](const std::string& to) {
      return providers_.hosts.check_login(from, to).has_value();
    };
    if (std::ranges::all_of(hosts, is_reached)) {
      return {HeadFate::kLeaseExpired, "its host is unreachable", from};
    }
  }
  return unknown("no other host can log in to itself and to all islands");
}

// Nothing if its termination is confirmed.
Result<std::optional<Machine>> LostHead::head_machine() const {
  YETO_ASSIGN(const std::vector<JournalEntry> entries, read_journal(paths_.far().journal()));
  const Ledger ledger(entries);
  const Rental* head = ledger.newest(kHeadSeat);
  if (head == nullptr || head->gone) {
    return std::nullopt;
  }
  return Machine{head->name(), head_offer(record_).slot, head->id.value_or(""), head->address};
}

// A host that does not answer is left to the successor, but a cloud must answer.
Result<std::vector<Machine>> LostHead::list_islands() {
  const std::string run = rent_config(record_).run;
  std::vector<Slot> asked;
  std::vector<Machine> out;
  for (const auto& [seat, offers] : record_.offers) {
    for (const PricedSlot& offer : offers) {
      const auto covers = [&](const Slot& slot) { return slot.is_listed_with(offer.slot); };
      if (std::ranges::any_of(asked, covers)) {
        continue;
      }
      asked.push_back(offer.slot);
      const Result<std::vector<Machine>> found = providers_.find(offer.slot, run + "-l");
      if (found) {
        out.insert(out.end(), found->begin(), found->end());
      } else if (offer.slot.is_rented()) {
        return fail(found.error());
      }
    }
  }
  return out;
}

Result<bool> LostHead::has_live_island() {
  YETO_ASSIGN(const std::vector<Machine> islands, list_islands());
  return std::ranges::any_of(islands, [this](const Machine& island) {
    const Presence presence = providers_.observe(island).value_or(Presence::kUnknown);
    return !is_gone(presence) && !has_exited(presence);
  });
}

// Whether an island runs, and it or the store has the run's state. False in doubt.
bool LostHead::can_continue_without_head() {
  const StoredState heard = read_state(paths_.far()).value_or(StoredState{});
  const auto has_trained = [&](const MachineName& name) {
    return name.seat < record_.trainer_seats() &&
           std::ranges::any_of(
               heard.islands,
               [&](const StoredIsland& island) {
                 return island.id == name.seat && island.attempt == name.attempt &&
                        island.state == island_state_name(IslandState::kRunning);
               });
  };
  const bool has_store = record_.has_control_store();
  return std::ranges::any_of(
      list_islands().value_or(std::vector<Machine>()), [&](const Machine& island) {
        const std::optional<MachineName> name = MachineName::parse(island.name);
        return (has_store || (name && has_trained(*name))) &&
               providers_.observe(island) == Presence::kUp;
      });
}

std::string LostHead::progress_text() const {
  std::int64_t step = 0;
  for (int seat = 0; seat < record_.trainer_seats(); ++seat) {
    step = std::max(step, read_last_metrics(paths_.metrics(seat)).step.value_or(0));
  }
  return strf("resume-{}-step-{}", record_.resumed, step);
}

Result<HeadLoss> LostHead::describe_loss() {
  HeadLoss out;
  out.silence = from_seconds(wall_now() - last_heard(paths_));
  out.orphan_timeout = record_.run_spec().timeouts.orphan;
  YETO_ASSIGN(out.islands_alive, has_live_island());
  const std::string place = read_state(paths_.far()).value_or(StoredState{}).artifact;
  out.delivered = size_of(paths_.fetched()) > 0 || (!place.empty() && !place.starts_with('/'));
  out.may_deliver_unseen = record_.uploads_result() && !record_.has_control_store();
  YETO_ASSIGN(const std::vector<JournalEntry> entries, read_journal(paths_.far().journal()));
  const auto since = std::ranges::find(entries, progress_text(), &JournalEntry::token);
  out.failed_heads =
      static_cast<int>(std::ranges::count(since, entries.end(), "rented", &JournalEntry::kind));
  return out;
}

Status LostHead::retire(const HeadFinding& finding, Nanos limit) {
  if (finding.fate == HeadFate::kUnknown) {
    return fail(ErrorCode::kConflict, "the head node cannot be replaced now: " + finding.reason, "",
                "to see what you can do: yeto status " + record_.name);
  }
  YETO_ASSIGN(const std::optional<Machine> head, head_machine());
  if (!head) {
    return Unit{};
  }
  if (finding.fate == HeadFate::kLeaseExpired) {
    YETO_TRY(revoke_lease(paths_, record_, head->name));
    YETO_TRY(note({.kind = "ending", .token = head->name, .reason = "its lease is revoked"}));
    YETO_TRY(note({.kind = "gone", .token = head->name}));
    RunRecord moved = record_;
    move_head(moved, finding.next_host);
    return write_resumed_record(paths_, moved);
  }
  if (finding.fate == HeadFate::kIdle) {
    YETO_TRY(wake_and_collect(*head));
    if (has_ended(paths_)) {
      return Unit{};
    }
  }
  YETO_TRY(head->slot.is_rented() ? Unit{} : salvage(*head));
  YETO_TRY(note({.kind = "ending", .token = head->name, .reason = finding.reason}));
  YETO_TRY(Follower(paths_, record_).end_head(limit));
  YETO_ASSIGN(const std::optional<Machine> left, head_machine());
  if (left) {
    return fail(ErrorCode::kTeardown, "the termination of the head node is not confirmed",
                left->name, "to see what you can do: yeto status " + record_.name);
  }
  return Unit{};
}

// Succeeds only if nothing would be lost with the machine any more.
Status LostHead::wake_and_collect(const Machine& head) {
  YETO_TRY(note({.kind = "waking", .token = head.name}));
  YETO_ASSIGN(const WokenHead woken, providers_.clouds.wake(head));
  if (woken.address.empty()) {
    return Unit{};
  }
  YETO_TRY(note({.kind = "woken",
                 .token = head.name,
                 .what = strf("{:.0f}", woken.stopped_s),
                 .reason = woken.address}));
  Follower follower(paths_, record_);
  const Nanos end = monotonic_now() + kWakeTimeout;
  while (!follower.call({"list"}) && monotonic_now() < end) {
    ::poll(nullptr, 0, 500);
  }
  YETO_TRY(follower.follow(ControlStore::Depth::kLogs));
  return follower.running_head()
             ? fail(ErrorCode::kUnreachable, "the head node was started, but does not answer")
             : Status();
}

// A host that was rebooted still has the head's folder, perhaps with the only result. A head that
// still runs is killed first, so that its files do not change.
Status LostHead::salvage(const Machine& head) {
  YETO_ASSIGN(const std::string folder, providers_.hosts.run(head, 0, kKillAndFindFolder));
  if (folder.empty()) {
    return Unit{};
  }
  const RunPaths copy{paths_.far().root / "salvage"};
  std::vector<std::string> rules = {"--include=*/"};
  for (const char* pattern : {"syncer/*", "islands/*/snapshots/step-*/*", "islands/*/best/**",
                              "versions/**", "islands/*/metrics.jsonl", "artifacts/**", "events/*",
                              "logs/**", "state.json", "status.json", "journal.jsonl"}) {
    rules.push_back(strf("--include=/{}", pattern));
  }
  rules.emplace_back("--exclude=*");
  YETO_TRY(providers_.hosts.download(head_host(record_), folder, rules, copy.root));
  const Status taken = take_newer_state(copy, paths_, record_);
  YETO_TRY(taken || taken.error().code == ErrorCode::kDamaged ? Unit{} : taken);
  YETO_TRY(take_results(copy, paths_));
  std::error_code problem;
  std::filesystem::remove_all(copy.root, problem);
  return Unit{};
}

Result<RunRecord> LostHead::prepare_successor(const HeadFinding& finding) {
  YETO_ASSIGN(const auto store, ControlStore::of(paths_, record_));
  if (store) {
    YETO_TRY(store->pull(ControlStore::Depth::kLogs, paths_.far().state_json()));
  }
  YETO_ASSIGN(const std::vector<Machine> islands, list_islands());
  YETO_ASSIGN(const std::vector<JournalEntry> entries, read_journal(paths_.journal()));
  YETO_ASSIGN(Journal journal, Journal::open(paths_.journal()));
  const Nanos heard_at = from_seconds(std::max(last_heard(paths_), record_.created_at));
  for (JournalEntry& line : catch_up_journal(rent_config(record_), entries, islands, heard_at,
                                             from_seconds(wall_now()))) {
    YETO_TRY(journal.append(std::move(line)));
  }
  YETO_ASSIGN(const std::vector<std::string> rescues, fetch_rescued(paths_, record_));
  for (const std::string& sentence : rescues) {
    log(LogLevel::kInfo, "rescue", "{}", sentence);
  }
  YETO_TRY(record_.run_spec().places.checkpoint_copy ? Unit{} : skip_terms(paths_));
  const JournalEntry decision{.kind = "decision",
                              .token = progress_text(),
                              .what = kHeadReplaced,
                              .reason = finding.reason};
  YETO_TRY(journal.append(decision));
  YETO_TRY(note(decision));
  return read_run_record(paths_);
}

Status LostHead::note(JournalEntry entry) const {
  YETO_ASSIGN(Journal journal, Journal::open(paths_.far().journal()));
  entry.who = kHeadSeat;
  return journal.append(std::move(entry));
}

}  // namespace yeto::fleet
