// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/lasting_place.h"

#include "yeto/base/words.h"
#include "yeto/config/conditions.h"

namespace yeto::fleet {

LastingPlace lasting_place(const FlagValues& flags, const Slot& island) {
  const FlagName copy =
      config::is_rl(flags) ? FlagName("snapshot-store") : FlagName("checkpoint-copy");
  if (flags.has("control-store") || flags.has(copy)) {
    return LastingPlace::kStore;
  }
  if (island.cloud == "ssh") {
    return LastingPlace::kHostDisk;
  }
  const bool is_remote = Place(flags.text("output")).is_remote();
  return island.is_rented() && is_remote ? LastingPlace::kOutput : LastingPlace::kNone;
}

bool wants_temporary_bucket(const FlagValues& flags) {
  return flags.text("temporary-bucket") != "false" &&
         lasting_place(flags, {.cloud = "aws"}) == LastingPlace::kNone;
}

bool can_create_bucket(std::string_view cloud) { return cloud == "aws" || cloud == "gcp"; }

std::string temporary_bucket_url(std::string_view cloud, const std::string& unique_id) {
  return Place::bucket_on(cloud, "yeto-tmp-" + plain_name(unique_id)).text();
}

bool is_temporary_bucket(std::string_view url) {
  const Place place(url);
  return can_create_bucket(place.cloud()) && place.name().starts_with("yeto-tmp-") &&
         place == place.root();
}

bool has_temporary_bucket(const FlagValues& flags) {
  return is_temporary_bucket(flags.text("control-store")) &&
         flags.find("control-store")->origin == "rule";
}

}  // namespace yeto::fleet
