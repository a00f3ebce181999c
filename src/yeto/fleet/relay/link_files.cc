// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/relay/link_files.h"

#include "yeto/base/files.h"
#include "yeto/fleet/relay/files.h"

namespace yeto::fleet {

namespace fs = std::filesystem;

Status link_files(const fs::path& root, const fs::path& place, const fs::path& to) {
  for (const FileEntry& file : files_in(root, place)) {
    std::error_code problem;
    const fs::path source = fs::canonical(root / file.name, problem);
    fs::create_directories((to / file.name).parent_path(), problem);
    fs::create_hard_link(source, to / file.name, problem);
    if (problem && !fs::copy_file(source, to / file.name, problem)) {
      return fail(io_error("cannot copy", source.string(), problem.value()));
    }
  }
  return Unit{};
}

}  // namespace yeto::fleet
