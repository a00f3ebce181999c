// SPDX-License-Identifier: Apache-2.0
// `yeto _finish`: the controller of a run asks its syncer to finish. It is not in the overview.
#include "yeto/sync/server/finish.h"

#include "verbs.h"
#include "yeto/base/log.h"
#include "yeto/fleet/providers/local.h"

namespace yeto::apps {

int run_finish(int argc, char** argv) {
  const config::ParsedLine line = parse_arguments(config::kFinish, argc, argv);
  if (!line.errors.empty()) {
    return report(line.errors, false);
  }
  const config::FlagValues& flags = line.values;
  const sync::FinishRequest request{
      flags.text("endpoint"),
      flags.text("token-file"),
      {flags.text("tls-cert"), flags.text("tls-key"), flags.text("tls-ca")},
      flags.on("insecure"),
      {flags.text("mode") == "now" ? wire::FinishMode::kNow : wire::FinishMode::kFinish,
       flags.text("reason")}};
  const bool one_kind = request.token_file.empty() ? request.tls.all() : !request.tls.any();
  const Status done = one_kind
                          ? sync::request_finish(request)
                          : fail(ErrorCode::kUsage,
                                 "give either --token-file, or --tls-cert, --tls-key and --tls-ca");
  // The controller asks again. A syncer that is starting or ending is no error of a stop.
  if (!done && !fleet::variable(std::string(fleet::kTokenVariable)).empty()) {
    log(LogLevel::kInfo, "finish", "the syncer has not taken the request: {}", done.error().what);
    return error_exit_code(done.error().code);
  }
  return done ? 0 : report(done.error(), false);
}

}  // namespace yeto::apps
