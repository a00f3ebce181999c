// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/json_impl.h"
#include "yeto/bridge/bridge.h"
#include "yeto/fleet/control/metrics_export.h"
#include "yeto/fleet/control/wandb.h"

namespace yeto::fleet {

Result<WandbLogin> find_wandb_login(const RunRecord& record, bool verify) {
  const RunSpec spec = record.run_spec();
  if (spec.wandb == WandbMode::kOff) {
    return WandbLogin{};
  }
  bridge::Bridge client({"wandb", {}});
  const Json params{{"project", spec.wandb_project},
                    {"online", spec.wandb == WandbMode::kOnline},
                    {"on_head", record.has_head()},
                    {"ask_server", verify}};
  YETO_ASSIGN(const std::string text,
              client.call("check", compact_json(params), metrics_call_limit()));
  try {
    const auto answer = try_parse_json(text);
    return WandbLogin{answer.at("variables").get<std::vector<std::string>>(),
                      answer.at("note").get<std::string>()};
  } catch (const Json::exception&) {
    return fail(ErrorCode::kProtocol, "the Python helper process did not check the W&B login");
  }
}

}  // namespace yeto::fleet
