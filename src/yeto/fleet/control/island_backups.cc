// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/control/island_backups.h"

#include "yeto/fleet/catalogue/catalogue.h"
#include "yeto/fleet/control/settings.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/spec/backups.h"

namespace yeto::fleet {

double egress_between(const Slot& sender, const Slot& receiver) {
  const Reach reach = sender.cloud != receiver.cloud     ? Reach::kInternet
                      : sender.region != receiver.region ? Reach::kCloud
                                                         : Reach::kRegion;
  return catalogue().egress_usd_gb(sender.cloud, reach).value_or(0);
}

void IslandBackups::hear(NodePlace node, const Beat& beat) {
  if (node.rank == 0) {
    heard_[node.seat] = {node.attempt, monotonic_now(), beat};
  }
}

const IslandBackups::Heard* IslandBackups::heard_from(int seat, int attempt) const {
  const auto found = heard_.find(seat);
  return found != heard_.end() && found->second.attempt == attempt ? &found->second : nullptr;
}

void IslandBackups::assign(Board& board, const Slot& head, double fleet_usd_h) {
  constexpr Nanos kSilenceMax = 20 * kSecond;
  if (const Nanos now = monotonic_now(); now >= next_choice_) {
    next_choice_ = now + kSecond;
    std::vector<int> able;
    for (const auto& [seat, island] : board.seats) {
      const Heard* heard = heard_from(seat, island.attempt);
      if (heard != nullptr && now - heard->at < kSilenceMax && heard->beat.keeps_state &&
          !heard->beat.noticed && !island.drain &&
          needs_island_backups(record_.flags, island.slot.nodes) &&
          can_keep_backup(island.slot, head_host(record_))) {
        able.push_back(seat);
      }
    }
    const auto usd_gb = [&](int seat) { return egress_between(head, board.seats.at(seat).slot); };
    std::ranges::stable_sort(able, {}, [&](int seat) {
      return std::tuple(!heard_.at(seat).beat.backup_problem.empty(), usd_gb(seat),
                        std::ranges::count(keepers_, seat) == 0);
    });
    able.resize(std::min<std::size_t>(able.size(), kBackupIslandsMax));
    keepers_ = std::move(able);
    double usd = 0;
    for (const int seat : keepers_) {
      const SavedFolder checkpoint{SavedFolder::Kind::kCheckpoint, paths_};
      usd += static_cast<double>(checkpoint.newest_bytes()) / 1e9 * usd_gb(seat);
    }
    interval_s_ = backup_interval_s(record_.run_spec().saving.snapshot_every_s, usd, fleet_usd_h,
                                    kIslandBackupShare);
    report_problems();
  }
  for (auto& [seat, island] : board.seats) {
    island.backup_every_s = std::ranges::count(keepers_, seat) > 0 ? interval_s_ : 0;
  }
}

void IslandBackups::report_problems() {
  for (const auto& [seat, offers] : record_.offers) {
    std::string text;
    if (std::ranges::count(keepers_, seat) > 0 && !heard_.at(seat).beat.backup_problem.empty()) {
      text = strf("island {} cannot back up the checkpoint: {}", seat,
                  heard_.at(seat).beat.backup_problem);
    }
    const std::filesystem::path file = paths_.backup_problems() / strf("island-{}", seat);
    if (text.empty() != (size_of(file) == 0)) {
      static_cast<void>(put_file(file, text));
    }
  }
}

std::vector<int> IslandBackups::awaited(const Rentals& rentals, std::uint64_t controller) const {
  std::vector<int> out;
  for (const auto& [seat, holder] : rentals.holders()) {
    const Heard* heard = heard_from(seat, holder.attempt);
    if (heard == nullptr ? rentals.queue_text(seat).empty()
                         : heard->beat.keeps_state && heard->beat.state_sent_to != controller) {
      out.push_back(seat);
    }
  }
  return out;
}

Witnesses IslandBackups::witnesses() const {
  Witnesses out;
  out.is_only_trainer =
      record_.run_spec().trains_alone() || core_config(record_).merges_only_at_end;
  for (const auto& [seat, heard] : heard_) {
    if (record_.spec(seat).trains()) {
      out.knows_end |= heard.beat.exit == 0;
      const auto sent = paths_.incoming() / NodePlace{seat, heard.attempt, 0}.text() / "metrics";
      out.has_trainer |= read_last_metrics(sent).step.has_value();
    }
  }
  return out;
}

}  // namespace yeto::fleet
