// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/run_place.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/spec/lasting_place.h"
#include "yeto/fleet/spec/rl_rules.h"

namespace yeto::fleet {
namespace {

constexpr const char* kRunsFolder = "/yeto-runs";

std::string without_last_slashes(std::string url) {
  url.erase(url.find_last_not_of('/') + 1);
  return url;
}

// The result's folder holds only the result, so a bucket's top has no room beside it.
std::string beside_output(const FlagValues& flags) {
  const std::string output = without_last_slashes(flags.text("output"));
  const std::size_t scheme = output.find("://");
  const std::size_t last = output.rfind('/');
  const bool has_room = scheme != output.npos && !output.starts_with('/') &&
                        !output.starts_with("hf:") && last > scheme + 3;
  return has_room ? output.substr(0, last) + kRunsFolder : "";
}

FlagName flag_of_store(StoreKind kind) {
  return kind == StoreKind::kCache       ? FlagName("cache-store")
         : kind == StoreKind::kSnapshots ? FlagName("snapshot-store")
                                         : FlagName("rl-store");
}

std::string url_of_store(const FlagValues& flags, StoreKind kind) {
  const std::string place = flags.text("control-store", default_control_store(flags));
  const char* const folder = kind == StoreKind::kCache       ? "cache"
                             : kind == StoreKind::kSnapshots ? "snapshots"
                                                             : "rl";
  return is_bucket(place) && !has_temporary_bucket(flags)
             ? strf("{}/{}/{}", without_last_slashes(place), flags.text("cluster-prefix"), folder)
             : "";
}

}  // namespace

bool is_bucket(const std::string& url) {
  const std::size_t end = url.find("://");
  const std::string scheme = url.substr(0, end);
  return end != url.npos && !url.starts_with('/') && scheme != "file" && scheme != "hf" &&
         scheme != "modal" && scheme != "https" && scheme != "memory";
}

std::string default_control_store(const FlagValues& flags) {
  std::string beside = beside_output(flags);
  if (!beside.empty() || !config::recipe_has(flags, Behavior::kOnePlace)) {
    return beside;
  }
  for (const FlagName flag :
       FlagNames{"checkpoint-copy", "snapshot-store", "rl-store", "cache-store"}) {
    if (flags.given(flag) && is_bucket(flags.text(flag))) {
      return without_last_slashes(flags.text(flag)) + kRunsFolder;
    }
  }
  return "";
}

bool gets_default_stores(const FlagValues& flags) {
  const auto may_be_rented = [](const Slot& slot) {
    return slot.is_rented() || std::ranges::any_of(slot.others, &Slot::is_rented);
  };
  return config::recipe_has(flags, Behavior::kOnePlace) &&
         (!flags.has("gpu") ||
          std::ranges::any_of(parse_islands(flags).fleet.slots, may_be_rented));
}

std::string default_store(const FlagValues& flags, StoreKind kind) {
  return gets_default_stores(flags) ? url_of_store(flags, kind) : "";
}

bool has_default_store(const FlagValues& flags, StoreKind kind) {
  const std::string url = url_of_store(flags, kind);
  const std::string given = flags.text(flag_of_store(kind));
  // A run that was resumed on another number of islands has its snapshots one level down.
  return config::recipe_has(flags, Behavior::kOnePlace) && !url.empty() &&
         (given == url || given.starts_with(url + "/resumed-"));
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
