// SPDX-License-Identifier: Apache-2.0
// build_cache: from a recipe to its token cache, made now or found. One call may run at a time in a
// thread; several processes with one recipe make the cache once and share it.
//
// The file is the same, byte for byte, for any number of workers and on every machine. A builder
// that is killed leaves nothing under the final name.
#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/build/build_recipe.h"
#include "yeto/data/rows/rule_report.h"
#include "yeto/data/tokens/cache_reader.h"

namespace yeto::data {

class WorkerPool;

struct BuildProgress {
  std::uint64_t bytes = 0;  // of the source files
  std::uint64_t bytes_total = 0;
  std::uint64_t rows = 0;
  std::uint64_t tokens = 0;
  std::uint64_t dropped = 0;
  double seconds = 0;    // since the first row was asked for
  bool waiting = false;  // another process makes the same cache
};

struct BuildHooks {
  std::function<void(const BuildProgress&)> progress;  // several times a second
  std::function<bool()> cancelled;          // asked as often; ends the build with kClosed
  std::vector<std::string> worker_command;  // empty: Python's
  // As CacheOptions::before_step.
  std::function<Status(std::string_view step)> before_step;
  // If set, it keeps the text workers for a next build, which may differ only in --overlong parts.
  std::shared_ptr<WorkerPool>* kept_workers = nullptr;
};

struct BuiltCache {
  std::filesystem::path path;
  bool found = false;  // it was there already
  std::shared_ptr<const TokenCache> cache;
  RuleReport rules;  // what they said when it was made
  std::vector<Source> sources;
  Greeting model;
  std::vector<std::filesystem::path> removed;  // caches that had to go for it
};

// kData for rows that rules refuse (--strict, --max-dropped) and for data without a target, with
// the most likely causes; the errors of sources, reader, tokenizer and disk.
Result<BuiltCache> build_cache(const BuildRecipe& recipe, const BuildSettings& settings,
                               const BuildHooks& hooks = {});

// The refusal of data in which nothing is trained. `rules` says what became of the rows.
Error no_target_error(const BuildRecipe& recipe, const RuleReport& rules);

}  // namespace yeto::data
