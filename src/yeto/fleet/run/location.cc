// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/run/location.h"

#include <fcntl.h>
#include <sys/stat.h>

#include "yeto/base/digest.h"
#include "yeto/base/files.h"
#include "yeto/base/words.h"

namespace yeto::fleet {
namespace {

// Pids are unique within one boot and one pid namespace. A system without /proc tells neither.
std::string pid_space() {
#ifdef __linux__
  std::error_code problem;
  const std::string boot = read_text_file("/proc/sys/kernel/random/boot_id").value_or("");
  return strf("{}/{}", boot.substr(0, boot.find('\n')),
              std::filesystem::read_symlink("/proc/self/ns/pid", problem).string());
#else
  return "/";
#endif
}

struct SameLocation {
  bool boot = false;
  bool device = false;
  bool inode = false;
  bool path = false;
};

// A location of another schema has nothing in common with this one.
SameLocation compare_location(const RunPaths& paths, const std::string& location) {
  const std::vector<std::string> now = split(location_of(paths), ' ');
  const std::vector<std::string> then = split(location, ' ');
  if (then.size() != now.size() || then[0] != now[0]) {
    return {};
  }
  return {then[1] == now[1], then[2] == now[2], then[3] == now[3], then[4] == now[4]};
}

}  // namespace

std::string location_of(const RunPaths& paths) {
  static const std::string boot = pid_space();
  struct stat folder{};
  ::stat(paths.root.c_str(), &folder);
  std::error_code problem;
  const std::string path = std::filesystem::canonical(paths.root, problem).string();
  return strf("yeto.location/1 {} {} {} {:.16}", boot, folder.st_dev, folder.st_ino,
              hex(sha256(as_bytes_view(path))));
}

Status write_location(const RunPaths& paths) {
  return write_file_atomic(paths.location(), location_of(paths) + "\n");
}

std::string read_location(const RunPaths& paths) {
  return split(read_text_file(paths.location()).value_or(""), '\n').front();
}

void touch_heartbeat(const RunPaths& paths) {
  if (const FileHandle file{
          ::open(paths.controller_heartbeat().c_str(), O_WRONLY | O_CREAT | O_CLOEXEC, 0644)}) {
    ::futimens(file.get(), nullptr);
  }
}

// Opening the file makes an NFS client ask for its current time.
double last_heartbeat(const RunPaths& paths) {
  const FileHandle file(::open(paths.controller_heartbeat().c_str(), O_RDONLY | O_CLOEXEC));
  struct stat facts{};
  return file && ::fstat(file.get(), &facts) == 0 ? static_cast<double>(facts.st_mtime) : 0;
}

// A reboot may change the device, and some file systems do not keep inode numbers.
bool is_other_folder(const RunPaths& paths, const std::string& location) {
  if (location.empty()) {
    return false;
  }
  const SameLocation same = compare_location(paths, location);
  return same.boot ? !same.path && !(same.device && same.inode) : !same.inode;
}

bool owns_process(const RunPaths& paths, const std::string& location,
                  [[maybe_unused]] const Handle& handle) {
  if (!location.empty()) {
    const SameLocation same = compare_location(paths, location);
    return same.boot && (same.path || (same.device && same.inode));
  }
#ifdef __linux__
  std::error_code problem;
  const std::filesystem::path process = strf("/proc/{}", handle.pid);
  const std::string log = std::filesystem::read_symlink(process / "fd/1", problem).string();
  const std::size_t logs = log.rfind("/logs/");
  const RunPaths writes_to{logs == std::string::npos ? "" : log.substr(0, logs)};
  const bool of_another = logs != std::string::npos &&
                          std::filesystem::exists(writes_to.run_json(), problem) &&
                          !std::filesystem::equivalent(writes_to.root, paths.root, problem);
  return !of_another && std::filesystem::exists(process, problem);
#else
  return false;  // Without /proc, nothing tells.
#endif
}

}  // namespace yeto::fleet
