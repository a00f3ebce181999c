// SPDX-License-Identifier: Apache-2.0
// Rationales: asks an OpenAI-compatible endpoint why the last answer of a conversation was given,
// where the log does not say. It sees redacted text only. One thread at a time. Internal to this
// room.
#pragma once

#include <string>

#include "yeto/base/result.h"
#include "yeto/bridge/bridge.h"
#include "yeto/data/traces/conversation.h"

namespace yeto::data {

class Rationales {
 public:
  // `key_variable` names the environment variable with the API key, or is empty.
  Rationales(std::string url, std::string model, std::string key_variable);
  // Sets the reasoning of the last answer if it has none. An endpoint that has answered before and
  // now cannot be reached is counted; any other error would come again, and is returned.
  Status fill(TraceChat& chat, TraceCounts& counts);

 private:
  const std::string url_;
  const std::string model_;
  const std::string key_variable_;
  bridge::Bridge bridge_;
  bool answered_ = false;
};

}  // namespace yeto::data
