// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/run/bucket_places.h"

#include "yeto/base/format.h"
#include "yeto/fleet/run/ulid.h"

namespace yeto::fleet {

Place control_folder(const RunRecord& record) {
  return record.run_spec().places.control / strf("{}.{}", record.name, run6(record.run_id));
}

std::optional<BucketPlaces> bucket_places_of(const RunRecord& record) {
  const RunSpec::Places places = record.run_spec().places;
  if (!places.state_goes_to_bucket || record.islands.size() != 1 || !record.offers.contains(0)) {
    return std::nullopt;
  }
  const Place run = places.control && !places.control.is_folder() ? control_folder(record)
                                                                  : places.checkpoint_copy;
  return BucketPlaces{places.checkpoint_copy.text(), (run / "versions").text(),
                      record.uploads_result() ? record.output : (run / "result").text()};
}

std::vector<std::string> bucket_env(const RunRecord& record) {
  const std::optional<BucketPlaces> places = bucket_places_of(record);
  if (!places) {
    return {};
  }
  const RunSpec spec = record.run_spec();
  return {"YETO_STATE_BUCKET=" + places->state,
          strf("YETO_CHECKPOINT_EVERY={}", spec.saving.checkpoint_every_s),
          // After so many seconds of errors, by default a minute, the relay is the better way.
          strf("YETO_BUCKET_PATIENCE={}", seconds(spec.timeouts.recover) / 20)};
}

}  // namespace yeto::fleet
