// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <fstream>

#include "yeto/base/json_impl.h"
#include "yeto/fleet/run/journal.h"
#include "yeto/fleet/run/link_check.h"

namespace yeto::fleet {
namespace {

double gradient_round_trip_s(const LinkCheck& check, const MeasuredLink& link) {
  constexpr double kBytesPerMbit = 1e6 / 8;
  return link.rtt_ms / 1000 + check.push_bytes / (link.up_mbit * kBytesPerMbit) +
         check.broadcast_bytes / (link.down_mbit * kBytesPerMbit);
}

// The most exact codec that all islands together can send and receive over this link in a small
// part of a step, since they may share the syncer's link.
const char* gradient_codec_for(const LinkCheck& check, const MeasuredLink& link, int islands) {
  constexpr double kShareOfStep = 0.2;
  const double bit_s = 1e6 / (1 / link.up_mbit + 1 / link.down_mbit);
  const double bits = kShareOfStep * check.round_trip_max_s * bit_s / islands / check.float_values;
  return bits >= 32 ? "f32" : bits >= 16 ? "bf16" : "q4";
}

// A job may be queued for days, so one job's link stands for those of the others.
bool expects_more_links(const RunRecord& record, const std::map<int, MeasuredLink>& links,
                        const CoreView& view) {
  const bool has_measured_job = std::ranges::any_of(record.offers, [&](const auto& one) {
    return links.contains(one.first) && one.second.front().slot.is_slurm();
  });
  return std::ranges::any_of(record.offers, [&](const auto& one) {
    const auto seat = static_cast<std::size_t>(one.first);
    const Slot& slot = record.islands.at(seat);
    const IslandState state = view.islands.at(seat).state;
    const bool is_given_up = state == IslandState::kAbandoned || state == IslandState::kFailed ||
                             state == IslandState::kSetupFailed;
    return !links.contains(one.first) && !is_given_up && !slot.has("optional") &&
           !(slot.is_slurm() && has_measured_job);
  });
}

}  // namespace

std::map<int, MeasuredLink> read_links(const RunPaths& paths) {
  std::map<int, MeasuredLink> out;
  std::ifstream in(paths.links());
  for (std::string line; std::getline(in, line);) {
    const Json json = try_parse_json(line);
    const std::optional<int> seat = whole_number<int>(member(json, "seat"));
    const MeasuredLink link{number_in(json, "up_mbit").value_or(0),
                            number_in(json, "down_mbit").value_or(0),
                            number_in(json, "rtt_ms").value_or(0)};
    if (seat && link.up_mbit > 0 && link.down_mbit > 0) {
      out[*seat] = link;
    }
  }
  return out;
}

std::optional<LinkVerdict> judge_links(const RunRecord& record,
                                       const std::map<int, MeasuredLink>& links,
                                       const CoreView& view, bool may_wait) {
  const LinkCheck& check = *record.link_check;
  LinkVerdict out{ExchangeMode::kGradients, "no link was measured in time"};
  if (!links.empty()) {
    const auto& [seat, link] = *std::ranges::max_element(
        links, {}, [&](const auto& one) { return gradient_round_trip_s(check, one.second); });
    const double round_trip_s = gradient_round_trip_s(check, link);
    if (round_trip_s > check.round_trip_max_s && !check.keeps_gradients) {
      out.exchange = ExchangeMode::kWeights;
    }
    out.reason = strf(
        "the slowest measured link (island {}: {:.1f} Mbit/s up, {:.1f} down) takes {:.2f} s for "
        "a gradient's round trip, and a step allows {:.2f} s",
        seat, link.up_mbit, link.down_mbit, round_trip_s, check.round_trip_max_s);
    if (check.float_values > 0 && exchanges_gradients(out.exchange)) {
      const auto narrowest = std::ranges::max_element(links, {}, [](const auto& one) {
        return 1 / one.second.up_mbit + 1 / one.second.down_mbit;
      });
      out.codec = gradient_codec_for(check, narrowest->second, record.trainer_seats());
      out.reason += ", so gradients are sent as " + out.codec;
    }
  }
  if (merges_weights(out.exchange)) {
    out.reason += "; the result differs from one machine's";
  } else if (may_wait && expects_more_links(record, links, view)) {
    return std::nullopt;
  }
  return out;
}

void apply_exchange_choice(const RunPaths& paths, RunRecord& record) {
  if (!record.link_check) {
    return;
  }
  const auto entries = read_journal(paths.journal()).value_or(std::vector<JournalEntry>());
  const auto choice = std::ranges::find_if(entries, [&](const JournalEntry& entry) {
    return record.link_check->keeps_gradients
               ? entry.what == kChoseCodec
               : entry.what == kChoseGradients || entry.what == kChoseWeights;
  });
  if (choice == entries.end()) {
    return;
  }
  // The codec is written first. A controller that died in between has left one that does not count.
  std::string codec;
  for (auto entry = entries.begin(); entry <= choice; ++entry) {
    codec = entry->what == kChoseCodec ? entry->reason : codec;
  }
  take_exchange(record,
                choice->what == kChoseWeights ? ExchangeMode::kWeights : ExchangeMode::kGradients,
                codec);
}

}  // namespace yeto::fleet
