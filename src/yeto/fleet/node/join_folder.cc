// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/join_folder.h"

#include <poll.h>
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <cstdlib>

#include "yeto/base/digest.h"
#include "yeto/base/home.h"
#include "yeto/fleet/node/input_fetcher.h"
#include "yeto/fleet/providers/process.h"
#include "yeto/fleet/relay/files.h"

namespace yeto::fleet {

namespace fs = std::filesystem;

Result<JoinFolder> JoinFolder::enter(const fs::path& parent, const Ticket& ticket) {
  const std::string run = hex(sha256(as_bytes_view(ticket.ca))).substr(0, 12);
  for (int number = 0;; ++number) {
    const RunPaths paths{parent / strf("join-{}-{}", run, number)};
    YETO_TRY(create_private_folders(paths.security()));
    Result<FileLock> lock = FileLock::take(paths.security() / "lock", 0);
    if (!lock && lock.error().code == ErrorCode::kConflict) {
      continue;
    }
    if (!lock) {
      return fail(lock.error());
    }
    if (::chdir(paths.root.c_str()) != 0) {
      return fail(io_error("cannot enter the working directory", paths.root.string(), errno));
    }
    JoinFolder out(fs::current_path(), std::move(*lock));
    out.end_old_processes();
    out.remove_old_files();
    ::setenv(kJoinedVariable, out.path_.c_str(), 1);
    return out;
  }
}

// They would write to the same files, and keep the GPUs' memory.
void JoinFolder::end_old_processes() const {
  for (const Nanos end = monotonic_now() + 30 * kSecond; monotonic_now() < end;) {
    const auto pids = processes_with_environment(strf("{}={}", kJoinedVariable, path_.string()));
    if (pids.empty()) {
      return;
    }
    for (const std::int64_t pid : pids) {
      ::kill(static_cast<pid_t>(pid), SIGKILL);
    }
    ::poll(nullptr, 0, 100);
  }
}

// The log and the metrics go too, since the run has them under the earlier attempt.
void JoinFolder::remove_old_files() const {
  const RunPaths paths{path_};
  const fs::path islands = paths.island(0).parent_path();
  std::error_code problem;
  for (const fs::path& entry : fs::directory_iterator(path_, problem)) {
    if (entry != paths.security() && entry != islands &&
        std::ranges::count(InputFetcher::kFolders, entry.filename().string()) == 0) {
      fs::remove_all(entry, problem);
    }
  }
  for (const fs::path& island : fs::directory_iterator(islands, problem)) {
    fs::remove(island / paths.metrics(0).filename(), problem);
  }
}

bool JoinFolder::leave() {
  lock_.reset();
  if (size_of(RunPaths{path_}.certificate("node")) > 0) {
    return true;
  }
  std::error_code problem;
  fs::remove_all(path_, problem);
  return false;
}

}  // namespace yeto::fleet
