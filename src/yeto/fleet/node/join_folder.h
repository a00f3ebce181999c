// SPDX-License-Identifier: Apache-2.0
// The working folder of `yeto join`. It outlasts the command, so that the machine can return to the
// run with its key, downloads and snapshots.
#pragma once

#include <filesystem>

#include "yeto/base/file_lock.h"
#include "yeto/fleet/relay/messages.h"

namespace yeto::fleet {

// Every process that `yeto join` starts has the folder's path in this variable.
inline constexpr const char* kJoinedVariable = "YETO_JOINED";

class JoinFolder {
 public:
  // Locks the first folder of the ticket's run below `parent` that no other command uses, and makes
  // it the current directory. Ends the processes that a killed command has left there.
  static Result<JoinFolder> enter(const std::filesystem::path& parent, const Ticket& ticket);

  const std::filesystem::path& path() const { return path_; }
  // Deletes the folder unless it has a node's certificate. Returns whether it was kept.
  bool leave();

 private:
  JoinFolder(std::filesystem::path path, FileLock lock)
      : path_(std::move(path)), lock_(std::move(lock)) {}
  void end_old_processes() const;
  void remove_old_files() const;

  std::filesystem::path path_;
  FileLock lock_;
};

}  // namespace yeto::fleet
