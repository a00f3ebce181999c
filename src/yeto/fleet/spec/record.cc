// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/record.h"

#include <algorithm>

namespace yeto::fleet {

std::vector<std::vector<int>> rollout_groups(const RunRecord& record) {
  const auto trainers = static_cast<std::size_t>(record.trainer_seats());
  std::vector<std::vector<int>> out(trainers);
  std::vector<std::size_t> open;
  for (std::size_t seat = trainers; seat < record.islands.size(); ++seat) {
    if (!record.spec(static_cast<int>(seat)).teaches()) {
      open.push_back(seat);
    }
  }
  for (std::size_t each = 1; !open.empty() && trainers > 0; ++each) {
    for (const bool anywhere : {false, true}) {
      for (std::size_t trainer = 0; trainer < trainers; ++trainer) {
        const Slot& own = record.islands[trainer];
        const auto found = std::ranges::find_if(open, [&](std::size_t seat) {
          const Slot& slot = record.islands[seat];
          return anywhere || (slot.cloud == own.cloud && slot.region == own.region);
        });
        if (out[trainer].size() < each && found != open.end()) {
          out[trainer].push_back(static_cast<int>(*found));
          open.erase(found);
        }
      }
    }
  }
  return out;
}

std::vector<Slot> RunRecord::slurm_offers() const {
  std::vector<Slot> out;
  for (const auto& [seat, of_seat] : offers) {
    for (const PricedSlot& offer : of_seat) {
      if (offer.slot.is_slurm() && std::ranges::count(out, offer.slot) == 0) {
        out.push_back(offer.slot);
      }
    }
  }
  return out;
}

void take_stored_output(RunRecord& record, const std::string& output) {
  record.output = Place::parse_output(output).value_or(Place(output)).text();
  if (const config::Setting* given = record.flags.find("output"); given && !output.empty()) {
    record.flags.set("output", {record.output, given->given, given->origin, given->typed});
  }
}

void take_exchange(RunRecord& record, ExchangeMode exchange, const std::string& codec) {
  if (merges_weights(exchange)) {
    for (const std::string& name : record.link_check->removed_flags) {
      record.flags.forget(FlagName::unchecked(name));
    }
    for (const auto& [name, setting] : record.link_check->flags.all()) {
      record.flags.set(FlagName::unchecked(name), setting);
    }
    record.check_json = record.link_check->check_json;
  } else if (!codec.empty()) {
    record.flags.set("wire-dtype", {codec, "", "rule"});
  }
  record.link_check.reset();
}

void move_head(RunRecord& record, const std::string& host) {
  record.flags.set("syncer-region", {"ssh:" + host, "ssh:" + host, "argv"});
}

void detach_control_store(RunRecord& record) {
  record.flags.forget("control-store");
  record.flags.forget("checkpoint-copy");
}

}  // namespace yeto::fleet
