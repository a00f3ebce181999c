// SPDX-License-Identifier: Apache-2.0
// The versions that a run has saved by step or epoch. Each is an artifact in RUN/versions/step-N,
// and never changes. Thread-safe.
#pragma once

#include "yeto/artifact/manifest.h"

namespace yeto::artifact {

// The run's step that these weights are of; in RL, the round.
std::optional<std::int64_t> step_of(const Manifest& manifest);

std::filesystem::path versions_folder(const std::filesystem::path& run);
std::filesystem::path version_folder(const std::filesystem::path& run, std::int64_t step);
// Newest first.
std::vector<std::int64_t> saved_steps(const std::filesystem::path& run);
// The folder of "best" or of a step, which may be that of the best version.
std::optional<std::filesystem::path> find_saved(const std::filesystem::path& run,
                                                const std::string& version);

// Records that a result is the best version of a run that has trained to `last_step`.
void mark_as_best(Manifest& manifest, std::int64_t last_step);
std::optional<std::int64_t> last_step_of_best(const Manifest& manifest);  // Empty without the mark.
std::string best_result_text(std::optional<std::int64_t> step, std::int64_t last_step);
// Empty unless the manifest has that mark.
std::string best_result_text(const Manifest& manifest);

}  // namespace yeto::artifact
