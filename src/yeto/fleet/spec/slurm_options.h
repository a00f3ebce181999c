// SPDX-License-Identifier: Apache-2.0
// What a `slurm:` island asks of sbatch. Pure functions.
#pragma once

#include <cstdint>
#include <optional>

#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

// The default --orphan-timeout of a job. Its snapshot outlives it, so it need not hold nodes long.
inline constexpr double kJobOrphanS = 600;

// Whether a text such as "PENDING (PartitionTimeLimit)" has a reason that waiting does not cure.
bool never_starts(std::string_view queue);

// Seconds of M, M:S, H:M:S, D-H, D-H:M or D-H:M:S. Nothing for other texts, and for zero.
std::optional<std::int64_t> slurm_seconds(std::string_view text);

// Whether the value of `sbatch=` has only long options that leave the job under Yeto's control.
bool are_free_sbatch_options(std::string_view text);

// Seconds from the warning signal to the job's time limit.
std::int64_t slurm_notice_s(const Slot& slot);

// The options for the job's resources and signals, unquoted.
std::vector<std::string> sbatch_options(const Slot& slot);

}  // namespace yeto::fleet
