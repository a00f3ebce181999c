// SPDX-License-Identifier: Apache-2.0
// Lineage: an artifact compared with everything it came from, link by link: its files, who signed
// it, its parents, run, base model, data and code. What is not recorded or not at hand is unknown,
// never wrong.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include "yeto/artifact/manifest.h"
#include "yeto/artifact/signature.h"
#include "yeto/base/result.h"

namespace yeto::lineage {

enum class Verdict : std::uint8_t { kOk, kUnknown, kMismatch };
std::string_view verdict_name(Verdict verdict);  // "ok", "unknown", "MISMATCH"

struct Link {
  std::string name;  // "files", "signature", "adapter", "run", "base", "data" or "code"
  Verdict verdict = Verdict::kUnknown;
  std::string text;  // what it is; of a mismatch what was expected, what was found, and where
};

// Where to look, and how far.
struct Places {
  std::vector<std::filesystem::path> parents;
  std::optional<std::filesystem::path> base;
  std::vector<std::string> data;  // written as for --data
  std::filesystem::path run;      // the folder of the artifact's run; empty: not here
  std::filesystem::path package;  // the Python sources of this installation; may be empty
  std::vector<artifact::PublicKey> signers;  // one of them must have signed it; none: anybody
  bool finds_base = false;                   // without `base`, find the base model and hash it
};

// In the order of the chain. kNotFound, kDamaged, kNotInBuild if the artifact's own manifest cannot
// be read.
Result<std::vector<Link>> trace(const std::filesystem::path& artifact, const Places& places);

// Where the Hub's own tools keep a model on this machine, with its refs/ and snapshots/.
std::filesystem::path hub_folder(std::string id);

}  // namespace yeto::lineage
