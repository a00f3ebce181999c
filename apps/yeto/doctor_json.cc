// SPDX-License-Identifier: Apache-2.0
#include "doctor.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"

namespace yeto::apps {
namespace {

using Json = nlohmann::json;

Result<std::vector<Diagnosis>> ask(bridge::Bridge& sky, const char* method, const Json& params) {
  YETO_ASSIGN(const std::string answer, sky.call(method, params.dump(), 300 * kSecond));
  std::vector<Diagnosis> out;
  try {
    const Json json = Json::parse(answer);
    for (const Json& one : json.at("findings")) {
      const auto text = [&](const char* key) { return one.at(key).get<std::string>(); };
      out.push_back({text("check"), text("verdict"), text("found"), text("next")});
    }
  } catch (const Json::exception& problem) {
    return fail(ErrorCode::kProtocol, strf("the bridge's answer: {}", problem.what()));
  }
  return out;
}

}  // namespace

Result<std::vector<Diagnosis>> diagnose_server(bridge::Bridge& sky, bool fix) {
  return ask(sky, "ports", {{"fix", fix}});
}

Result<std::vector<Diagnosis>> diagnose_account(bridge::Bridge& sky, const std::string& cloud,
                                                const std::vector<fleet::Slot>& choices) {
  Json wanted = Json::array();
  for (const fleet::Slot& slot : choices) {
    if (slot.cloud == cloud) {
      wanted.push_back({{"region", slot.region},
                        {"instance_type", slot.option("type")},
                        {"accelerator", fleet::catalogue().card(slot.gpu)->rented_as.of(cloud)},
                        {"count", slot.count},
                        {"nodes", slot.nodes},
                        {"spot", !slot.has("on-demand")}});
    }
  }
  return ask(sky, "diagnose", {{"cloud", cloud}, {"wanted", wanted}});
}

}  // namespace yeto::apps
