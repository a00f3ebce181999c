// SPDX-License-Identifier: Apache-2.0
// Uploads a lone island's versions and result straight to the run's bucket and output. A child
// process does the work, since it needs the stores' credentials in its environment. Not
// thread-safe.
#pragma once

#include <functional>

#include "yeto/fleet/providers/local.h"
#include "yeto/fleet/relay/messages.h"
#include "yeto/fleet/run/run_paths.h"

namespace yeto::fleet {

class BucketUploader {
 public:
  // Starts to upload versions as they are saved, and answers the outbox; see version_uploader.h.
  BucketUploader(const NodeSpec& spec, std::filesystem::path log);
  ~BucketUploader();
  BucketUploader(const BucketUploader&) = delete;
  BucketUploader& operator=(const BucketUploader&) = delete;

  // Starts the child again if it has died.
  void keep_running();
  // Whether the learner cannot write its state there; see learner/exchange/relay_fallback.py.
  bool has_failed() const;

  struct Arrived {
    bool result = false;
    bool versions = false;
  };
  // Uploads the result, if there is one, and then the last versions. Calls `beat` meanwhile, and
  // gives up when that returns false.
  Arrived finish(bool has_result, const std::function<bool()>& beat);

 private:
  void start(const char* task);
  void stop();

  const NodeSpec& spec_;
  const std::filesystem::path log_;
  LocalSpawner spawner_;
  std::optional<Handle> child_;
};

// The child, in the node's folder: TASK VERSIONS_URL KEPT RESULT_PLACE RULE private|public
// replace|keep. The task is watch, result or versions, and the rule the number of a DeliveryRule.
Status upload_to_bucket(const std::vector<std::string>& arguments);

}  // namespace yeto::fleet
