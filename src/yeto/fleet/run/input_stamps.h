// SPDX-License-Identifier: Apache-2.0
// How a node recognises an input on a shared file system without reading it: the file has the path,
// size and modification time that it had when the launch computed its digest.
#pragma once

#include <chrono>
#include <filesystem>
#include <string>

#include "yeto/base/format.h"

namespace yeto::fleet {

// An input of runs with Slurm jobs. It has a line with the stamp of each other input.
inline constexpr const char* kInputStamps = "inputs/.stamps";

inline std::string input_stamp(const std::filesystem::path& file) {
  std::error_code problem;
  const auto modified = std::filesystem::last_write_time(file, problem).time_since_epoch();
  return strf("{} {} {}", std::filesystem::file_size(file, problem),
              std::chrono::duration_cast<std::chrono::microseconds>(modified).count(),
              file.string());
}

}  // namespace yeto::fleet
