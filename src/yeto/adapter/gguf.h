// SPDX-License-Identifier: Apache-2.0
// `yeto merge --gguf`. python/yeto/gguf does the work, with the user's llama.cpp.
#pragma once

#include "yeto/adapter/merge.h"

namespace yeto::adapter {

struct GgufOptions {
  std::string type;
  std::string llama_cpp;     // Empty: it is searched for.
  std::int64_t prompts = 0;  // For the comparison with the trained model; 0 skips it.
  std::string python;
  std::function<void(std::string_view)> on_message;  // Gets Python's stderr.
  std::function<bool()> cancelled;
};

struct GgufReport {
  // Beside the merged model, whose manifest covers everything in its own folder.
  std::filesystem::path folder;
  std::string plan;  // JSON that only Python reads.
  std::string json;  // The value of "gguf" in the merge's report.
  std::string text;
};

// Before the merge: checks the type, llama.cpp, the output folder and the disk space. Writes
// nothing. kType, kSetup, kDelivery, kPermission.
Result<GgufReport> plan_gguf(const MergeJob& job, const MergeOptions& merge,
                             const GgufOptions& options);

// After the merge, whose folder stays in any case. kModel if the model cannot be converted, or if
// the GGUF file behaves differently; that file is then kept for inspection.
Result<GgufReport> write_gguf(GgufReport planned, const GgufOptions& options);

}  // namespace yeto::adapter
