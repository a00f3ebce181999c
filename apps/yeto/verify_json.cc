// SPDX-License-Identifier: Apache-2.0
#include "verify.h"
#include "yeto/base/json_impl.h"

namespace yeto::apps {
namespace {

using Json = nlohmann::ordered_json;

std::string verify_text(const Json& json) {
  return json.dump(2, ' ', false, Json::error_handler_t::replace) + "\n";
}

}  // namespace

std::string links_json(const std::vector<lineage::Link>& links) {
  Json list = Json::array();
  for (const lineage::Link& link : links) {
    const bool wrong = link.verdict == lineage::Verdict::kMismatch;
    list.push_back({{"link", link.name},
                    {"verdict", wrong ? "mismatch" : lineage::verdict_name(link.verdict)},
                    {"text", link.text}});
  }
  return verify_text({{"schema", "yeto.verify/1"}, {"links", std::move(list)}});
}

std::string signed_json(const std::string& folder, const std::string& signer) {
  return verify_text({{"schema", "yeto.sign/1"}, {"folder", folder}, {"signer", signer}});
}

}  // namespace yeto::apps
