// SPDX-License-Identifier: Apache-2.0
// Chooses --seq-len and --overlong from the data where they are not given, and says how many target
// tokens they keep. `yeto data` and the learner both come through here.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "yeto/base/result.h"
#include "yeto/data/build/build.h"
#include "yeto/data/build/cache_meta.h"
#include "yeto/data/plan/samples.h"

namespace yeto::data {

inline constexpr std::uint32_t kSeqLenStep = 1024;  // Automatic lengths are multiples of it.

// A token cache, and the length at which it is trained.
struct FittedData {
  BuiltCache built;
  CacheMeta meta;
  std::uint32_t seq_len = 0;
  std::string overlong;
  LengthReport lengths;  // Of the training rows.
  // Both are empty unless less than 95 % of the target tokens are trained.
  std::string problem{};
  std::string remedy{};
  // Set if long rows cause that, and the user has not said what to do with them.
  std::optional<Error> refusal{};

  // Of the training rows, with those of the rows that the tokenizer workers dropped or shortened.
  std::uint64_t all_targets() const { return lengths.targets + meta.dropped_targets; }
  double trained_share() const;
};

// Builds one cache, or more if conversations must be split. Data that loses its targets to the
// length is no error here.
Result<FittedData> build_at_length(const BuildRecipe& recipe, const BuildSettings& settings,
                                   const BuildHooks& given_hooks = {});

// kData if training would refuse the data at that length.
Status check_length(const FittedData& data, bool strict);

// Such as "99.8 % of the target tokens are trained at --seq-len 8192".
std::string trained_share_text(const FittedData& data);
// How many conversations were split and messages shortened; empty if none.
std::string split_text(const SplitCounts& split);

}  // namespace yeto::data
