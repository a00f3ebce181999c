// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/run/bucket_places.h"

#include "yeto/artifact/send.h"
#include "yeto/fleet/run/ulid.h"
#include "yeto/fleet/spec/state_in_bucket.h"

namespace yeto::fleet {

std::optional<BucketPlaces> bucket_places_of(const RunRecord& record) {
  const FlagValues& flags = record.flags;
  if (!config::trains_alone(flags) || !record.offers.contains(0) ||
      !state_goes_to_bucket(flags, record.islands.size())) {
    return std::nullopt;
  }
  const std::filesystem::path control = flags.text("control-store");
  const std::filesystem::path run =
      artifact::is_remote(control.string()) && !control.string().starts_with("file:")
          ? control / strf("{}.{}", record.name, run6(record.run_id))
          : std::filesystem::path(flags.text("checkpoint-copy"));
  return BucketPlaces{
      flags.text("checkpoint-copy"), run / "versions",
      artifact::is_remote(record.output) ? record.output : (run / "result").string()};
}

std::vector<std::string> bucket_env(const RunRecord& record) {
  const std::optional<BucketPlaces> places = bucket_places_of(record);
  if (!places) {
    return {};
  }
  return {"YETO_STATE_BUCKET=" + places->state,
          "YETO_CHECKPOINT_EVERY=" + record.flags.text("checkpoint-every", "30")};
}

}  // namespace yeto::fleet
