// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/lasting_place.h"

#include <algorithm>

#include "yeto/base/format.h"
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
  const std::string output = flags.text("output");
  const bool is_url = output.find("://") != std::string::npos && !output.starts_with('/');
  const bool is_remote = output.starts_with("hub:") || is_url;
  return island.is_rented() && is_remote ? LastingPlace::kOutput : LastingPlace::kNone;
}

bool wants_temporary_bucket(const FlagValues& flags) {
  return flags.text("temporary-bucket") != "false" &&
         lasting_place(flags, {.cloud = "aws"}) == LastingPlace::kNone;
}

bool can_create_bucket(std::string_view cloud) { return cloud == "aws" || cloud == "gcp"; }

std::string temporary_bucket_url(std::string_view cloud, const std::string& unique_id) {
  return strf("{}://yeto-tmp-{}", cloud == "gcp" ? "gs" : "s3", plain_name(unique_id));
}

bool is_temporary_bucket(std::string_view url) {
  return (url.starts_with("s3://yeto-tmp-") || url.starts_with("gs://yeto-tmp-")) &&
         std::ranges::count(url, '/') == 2;
}

bool has_temporary_bucket(const FlagValues& flags) {
  return is_temporary_bucket(flags.text("control-store")) &&
         flags.find("control-store")->origin == "rule";
}

}  // namespace yeto::fleet
