// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/node_secrets.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/config/secrets.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/relay/renewed_login.h"

namespace yeto::fleet {
namespace {

constexpr std::ptrdiff_t kMaskedMax = 1024;  // The oldest have long expired, or are added again.

}  // namespace

NodeSecrets::NodeSecrets(const RunPaths& paths) : file_(renewed_login_file(paths)) {}

std::string NodeSecrets::variable() const { return kRenewedLoginVariable + ("=" + file_.string()); }

Status NodeSecrets::take(const NodeSpec& spec) {
  for (const auto* secrets : {&spec.secrets, &spec.rescue.secrets}) {
    std::ranges::copy_if(*secrets, std::back_inserter(masked_), [this](const std::string& one) {
      return std::ranges::count(masked_, one) == 0;
    });
  }
  masked_.erase(masked_.begin(), masked_.end() - std::min(std::ssize(masked_), kMaskedMax));

  std::map<std::string, std::string> values;
  for (const std::string& one : spec.secrets) {
    std::string& value = values[one.substr(0, one.find('='))] = one.substr(one.find('=') + 1);
    std::ranges::replace(value, '\n', ' ');  // Only a key in JSON has line breaks.
  }
  std::map<std::string, std::string> before = values_.value_or(values);
  for (const auto& [name, value] : before) {
    values.try_emplace(name);  // An empty value removes the variable.
  }
  for (const auto& [name, value] : values) {
    if (before[name] != value) {
      renewed_.insert(name);
    }
  }
  std::string text;
  for (const std::string& name : renewed_) {
    text += strf("{}={}\n", name, values[name]);
  }
  values_ = std::move(values);
  return text.empty() ? Unit{} : put_file(file_, text, 0600);
}

void NodeSecrets::mask(std::string& text) const { config::mask_secrets(text, masked_); }

}  // namespace yeto::fleet
