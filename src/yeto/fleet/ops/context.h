// SPDX-License-Identifier: Apache-2.0
// What every operation on runs gets from its caller, and how it reports a failure.
#pragma once

#include <functional>
#include <initializer_list>
#include <string>
#include <vector>

#include "yeto/config/flags.h"
#include "yeto/data/build/build.h"
#include "yeto/fleet/node/hardware.h"
#include "yeto/fleet/rent/provider.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/run/run_record.h"

namespace yeto::fleet::ops {

// Returns early when a signal arrives.
void sleep_seconds(double duration);

// The caller's side of an operation. The functions are called on the caller's thread.
struct Context {
  Registry registry{Registry::default_dir()};
  std::string program;  // The `yeto` executable, which starts controllers.
  std::string version;
  std::string notify = {};  // The target of --notify, which is in no flags (notify.h).
  // Shows progress or a warning. The text ends with a newline.
  std::function<void(const std::string&)> say = [](const std::string&) {};
  std::function<void(const data::BuildProgress&)> tokenizing = [](const data::BuildProgress&) {};
  // Asks whether to proceed with what was just said. Fails with kConfirm if nobody can answer.
  std::function<Result<bool>()> confirm = [] { return false; };
  std::function<bool()> interrupted = [] { return false; };
  std::function<void(double)> sleep = sleep_seconds;
  Provider* provider = nullptr;  // If set, it takes the place of the real clouds and hosts.

  Provider& provider_or(Provider& real) const { return provider != nullptr ? *provider : real; }
  // Says the text and asks for confirmation, unless --yes has given it.
  Result<bool> ask(const FlagValues& flags, const std::string& text) const {
    say(text);
    return flags.on("yes") ? true : confirm();
  }
};

// Everything that made an operation fail. The conversions let YETO_TRY pass an Error on.
struct Failure {
  Failure(std::vector<FlagError> all) : errors(std::move(all)), exit(config::exit_code_of(errors)) {
    for (const FlagError& error : errors) {
      text += error.text();
    }
  }
  Failure(const FlagError& error) : Failure(std::vector{error}) {}
  Failure(const Error& error) : Failure(config::flag_error_of(error)) {}

  std::vector<FlagError> errors;
  int exit;
  std::string text;  // For people. A message of the learner is kept as it printed it.
};
template <class T>
using Outcome = tl::expected<T, Failure>;
using Checked = Outcome<Unit>;

// Fails with the errors of all lists, if there are any.
Checked fail_if_any(std::initializer_list<std::vector<FlagError>> lists);

// The clouds of --clouds, or all. Fails with kCloudUnknown.
Result<std::vector<std::string>> named_clouds(const FlagValues& flags);
// The hardware of one node of an ssh slot, or of this machine for a slot without hosts.
Result<Hardware> probe_host(const Slot& slot, int rank);
// Writes a changed state with the current time and the next sequence number.
Status write_next_state(const RunPaths& paths, StoredState state);

}  // namespace yeto::fleet::ops

namespace yeto {

inline tl::unexpected<fleet::ops::Failure> fail(fleet::ops::Failure failure) {
  return tl::unexpected<fleet::ops::Failure>(std::move(failure));
}

}  // namespace yeto
