// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/json_impl.h"
#include "yeto/bridge/bridge.h"
#include "yeto/fleet/control/control_store.h"
#include "yeto/fleet/run/bucket_places.h"

namespace yeto::fleet {

Result<std::string> signpost_url(const RunRecord& record) {
  const std::string folder = control_folder(record).url();
  if (Place(folder).is_folder()) {
    return folder + "/relay";
  }
  const Json params = {{"url", folder}, {"key", "relay"}, {"seconds", 2 * 86400}};
  YETO_ASSIGN(const std::string answer,
              bridge::Bridge({"store", {}}).call("sign", params.dump(), 20 * kSecond));
  try {
    return parse_json(answer).at("url").get<std::string>();
  } catch (const Json::exception&) {
    return fail(ErrorCode::kProtocol, "the control store returned no signed URL", folder);
  }
}

}  // namespace yeto::fleet
