// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/run_place.h"

#include <algorithm>

#include "yeto/fleet/spec/lasting_place.h"
#include "yeto/fleet/spec/rl_rules.h"

namespace yeto::fleet {
namespace {

constexpr const char* kRunsFolder = "yeto-runs";

FlagName flag_of_store(StoreKind kind) {
  return kind == StoreKind::kCache       ? FlagName("cache-store")
         : kind == StoreKind::kSnapshots ? FlagName("snapshot-store")
                                         : FlagName("rl-store");
}

std::string url_of_store(const FlagValues& flags, StoreKind kind) {
  const Place place(flags.text("control-store", default_control_store(flags)));
  const char* const folder = kind == StoreKind::kCache       ? "cache"
                             : kind == StoreKind::kSnapshots ? "snapshots"
                                                             : "rl";
  return place.is_bucket() && !has_temporary_bucket(flags)
             ? (place / flags.text("cluster-prefix") / folder).text()
             : "";
}

}  // namespace

std::string default_control_store(const FlagValues& flags) {
  // The result's folder holds only the result, so a bucket's top has no room beside it.
  if (const Place output(flags.text("output")); output.is_bucket() && output.parent()) {
    return (output.parent() / kRunsFolder).text();
  }
  for (const FlagName flag :
       FlagNames{"checkpoint-copy", "snapshot-store", "rl-store", "cache-store"}) {
    if (const Place store(flags.text(flag)); flags.given(flag) && store.is_bucket()) {
      return (store / kRunsFolder).text();
    }
  }
  return "";
}

bool gets_default_stores(const FlagValues& flags) {
  const auto may_be_rented = [](const Slot& slot) {
    return slot.is_rented() || std::ranges::any_of(slot.others, &Slot::is_rented);
  };
  return !flags.has("gpu") || std::ranges::any_of(parse_islands(flags).fleet.slots, may_be_rented);
}

std::string default_store(const FlagValues& flags, StoreKind kind) {
  return gets_default_stores(flags) ? url_of_store(flags, kind) : "";
}

bool has_default_store(const FlagValues& flags, StoreKind kind) {
  const config::Setting* store = flags.find(flag_of_store(kind));
  const std::string url = store && store->origin == "rule" ? url_of_store(flags, kind) : "";
  // A run that was resumed on another number of islands has its snapshots one level down.
  return !url.empty() && (store->text == url || store->text.starts_with(url + "/resumed-"));
}

void use_default_store(FlagValues& flags, StoreKind kind) {
  if (const std::string url = default_store(flags, kind);
      !url.empty() && !flags.has(flag_of_store(kind))) {
    flags.set(flag_of_store(kind), {url, "", "rule"});
  }
}

void use_default_rl_store(FlagValues& flags) {
  if (flags.has("rl-rollout-fleet") || flags.has("teacher-island")) {
    use_default_store(flags, StoreKind::kRl);
  }
}

}  // namespace yeto::fleet
