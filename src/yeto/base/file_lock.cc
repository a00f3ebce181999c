// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/file_lock.h"

#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>
#ifdef __linux__
#include <sys/vfs.h>
#endif

#include <algorithm>
#include <cerrno>
#include <cstdlib>
#include <thread>

#include "yeto/base/digest.h"
#include "yeto/base/format.h"
#include "yeto/base/log.h"
#include "yeto/base/rng.h"
#include "yeto/base/words.h"

namespace yeto {
namespace {

namespace fs = std::filesystem;

constexpr int kClaimRefreshMs = 2000;
constexpr int kClaimTries = 4;  // Two who claim at the same moment both step back.

// These can be mounted so that flock holds only within one host, or fails only on some hosts.
bool is_on_network([[maybe_unused]] const FileHandle& file) {
#ifdef __linux__
  // NFS, Lustre, GPFS and BeeGFS.
  constexpr std::int64_t kTypes[] = {0x6969, 0x0bd00bd0, 0x47504653, 0x19830326};
  struct statfs facts{};
  return ::fstatfs(file.get(), &facts) == 0 && std::ranges::count(kTypes, facts.f_type) > 0;
#else
  return false;
#endif
}

// Equal for processes that can see each other's ids.
std::string process_table_id() {
  std::string text(256, '\0');
  ::gethostname(text.data(), text.size());
#ifdef __linux__
  std::error_code problem;
  text += read_text_file("/proc/sys/kernel/random/boot_id").value_or("");
  text += fs::read_symlink("/proc/self/ns/pid", problem).string();
#endif
  return strf("{:.16}", hex(sha256(as_bytes_view(text))));
}

bool has_process_ended(pid_t pid) {
#ifdef __linux__
  if (read_text_file(strf("/proc/{}/stat", pid)).value_or("").find(") Z ") != std::string::npos) {
    return true;  // A zombie.
  }
#endif
  return ::kill(pid, 0) != 0 && errno == ESRCH;
}

// In seconds of the file server's clock. Opening the file makes an NFS client ask for it.
std::optional<std::int64_t> refreshed_at(const fs::path& claim) {
  const FileHandle file(::open(claim.c_str(), O_RDONLY | O_CLOEXEC));
  struct stat facts{};
  return ::stat(claim.c_str(), &facts) == 0 ? std::optional(facts.st_mtime) : std::nullopt;
}

fs::path claims_folder(const fs::path& locked) {
  std::error_code problem;
  const fs::path path = fs::weakly_canonical(locked, problem);
  return path.parent_path() / strf(".{}.holders", path.filename().string());
}

}  // namespace

// A file named MODE-TABLE-PID-RANDOM. Each contender creates its own before it looks for others, so
// of two at least one sees the other. No name is used twice, so removing a void one is safe.
class FileLock::Claim {
 public:
  Claim(const fs::path& folder, Mode mode)
      : mode_(mode),
        path_(folder / strf("{}-{}-{}-{:x}", mode == Mode::kShared ? "shared" : "exclusive", table_,
                            owner_, random_u64())) {}
  Claim(const Claim&) = delete;
  Claim& operator=(const Claim&) = delete;
  ~Claim() {
    if (::getpid() == owner_) {  // Not in a forked child.
      ::unlink(path_.c_str());
      ::rmdir(path_.parent_path().c_str());
    }
  }

  // Null if another holds the lock.
  static Result<std::shared_ptr<Claim>> make(const fs::path& folder, Mode mode) {
    auto claim = std::make_shared<Claim>(folder, mode);
    YETO_TRY(claim->create());
    if (claim->has_rival()) {
      return nullptr;
    }
    std::thread(keep_fresh, std::weak_ptr(claim)).detach();
    return claim;
  }

 private:
  Status create() const {
    const fs::path folder = path_.parent_path();
    while (::mkdir(folder.c_str(), 0777) == 0 || errno == EEXIST) {
      if (FileHandle(::open(path_.c_str(), O_WRONLY | O_CREAT | O_CLOEXEC, 0644))) {
        return Unit{};
      }
      if (errno != ENOENT && errno != ESTALE) {  // Else the last holder has removed the folder.
        break;
      }
    }
    return fail(io_error("cannot create a lock file", folder.string(), errno));
  }

  bool has_rival() const {
    const std::int64_t now = refreshed_at(path_).value_or(0);
    std::error_code problem;
    for (fs::directory_iterator at(path_.parent_path(), problem), end; !problem && at != end;
         at.increment(problem)) {
      const fs::path& other = at->path();
      const std::vector<std::string> parts = split(other.filename().string(), '-');
      if (other == path_ || parts.size() != 4) {
        continue;
      }
      const bool has_lapsed = now - refreshed_at(other).value_or(now) > kClaimLapse / kSecond;
      if (has_lapsed || (parts[1] == table_ && has_process_ended(std::atoi(parts[2].c_str())))) {
        ::unlink(other.c_str());
      } else if (mode_ == Mode::kExclusive || parts[0] != "shared") {
        return true;
      }
    }
    return static_cast<bool>(problem);
  }

  static void keep_fresh(const std::weak_ptr<Claim>& held) {
    sigset_t all;
    sigfillset(&all);
    ::pthread_sigmask(SIG_BLOCK, &all, nullptr);
    while (!held.expired()) {
      ::poll(nullptr, 0, kClaimRefreshMs);
      if (const std::shared_ptr<Claim> claim = held.lock()) {
        claim->refresh();
      }
    }
  }

  void refresh() const {
    if (::utimensat(AT_FDCWD, path_.c_str(), nullptr, 0) == 0 || errno != ENOENT) {
      return;
    }
    // If the surrounding folder is gone too, nobody has taken the lock.
    if (mode_ == Mode::kShared) {
      static_cast<void>(create());
    } else if (::access(path_.parent_path().parent_path().c_str(), F_OK) == 0) {
      log(LogLevel::kError, "lock", "exiting, because another process has taken over {}",
          path_.parent_path().string());
      ::kill(owner_, SIGKILL);
    }
  }

  const Mode mode_;
  const pid_t owner_ = ::getpid();
  const std::string table_ = process_table_id();
  const fs::path path_;
};

Result<FileLock> FileLock::take(const fs::path& file, Nanos patience, Mode mode) {
  FileHandle handle(::open(file.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0644));
  if (!handle) {
    return fail(io_error("cannot open the lock file", file.string(), errno));
  }
  return lock(std::move(handle), file, patience, mode);
}

Result<FileLock> FileLock::take_existing(const fs::path& path, Nanos patience, Mode mode) {
  FileHandle handle(::open(path.c_str(), O_RDONLY | O_CLOEXEC));
  if (const int number = errno; !handle) {
    Error error = io_error("cannot open", path.string(), number);
    error.code = number == ENOENT ? ErrorCode::kNotFound : error.code;
    return fail(std::move(error));
  }
  return lock(std::move(handle), path, patience, mode);
}

Result<FileLock> FileLock::lock(FileHandle file, const fs::path& path, Nanos patience, Mode mode) {
  FileLock out;
  out.file_ = std::move(file);
  const fs::path folder = claims_folder(path);
  const int operation = (mode == Mode::kShared ? LOCK_SH : LOCK_EX) | LOCK_NB;
  const Nanos end = monotonic_now() + patience;
  for (int tries = 1;; ++tries) {
    const bool has_flock = ::flock(out.file_.get(), operation) == 0;
    const bool is_held = !has_flock && errno == EWOULDBLOCK;
    if (has_flock && !is_on_network(out.file_) && ::access(folder.c_str(), F_OK) != 0) {
      return out;
    }
    if (!is_held) {
      const auto claim = Claim::make(folder, mode);
      if (!claim && !has_flock) {  // With flock, a full or read-only disk is no obstacle.
        return fail(claim.error());
      }
      out.claim_ = claim.value_or(nullptr);
      if (!claim || out.claim_) {
        return out;
      }
    }
    if (monotonic_now() >= end && (is_held || tries >= kClaimTries)) {
      return fail(ErrorCode::kConflict, "another process holds the lock", path.string());
    }
    const auto longest_ms = static_cast<std::uint64_t>(is_held ? 20 : 20 * std::min(tries, 50));
    ::poll(nullptr, 0, static_cast<int>(1 + random_u64() % longest_ms));
  }
}

}  // namespace yeto
