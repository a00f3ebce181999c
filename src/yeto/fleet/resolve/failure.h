// SPDX-License-Identifier: Apache-2.0
// A refusal with all its reasons.
#pragma once

#include <initializer_list>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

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
inline Checked fail_if_any(std::initializer_list<std::vector<FlagError>> lists) {
  std::vector<FlagError> all;
  for (const std::vector<FlagError>& list : lists) {
    all.insert(all.end(), list.begin(), list.end());
  }
  return all.empty() ? Checked() : tl::unexpected<Failure>(std::move(all));
}

}  // namespace yeto::fleet

namespace yeto {

inline tl::unexpected<fleet::Failure> fail(fleet::Failure failure) {
  return tl::unexpected<fleet::Failure>(std::move(failure));
}

}  // namespace yeto
