// SPDX-License-Identifier: Apache-2.0
#include "yeto/artifact/draft.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include "yeto/artifact/private_text.h"
#include "yeto/artifact/usage.h"
#include "yeto/base/clock.h"
#include "yeto/base/format.h"
#include "yeto/base/output_file.h"
#include "yeto/config/flags.h"

namespace yeto::artifact {
namespace {

namespace fs = std::filesystem;

Status io_status(const std::error_code& problem, const char* what, const fs::path& path) {
  if (problem) {
    return fail(ErrorCode::kIo, strf("{}: {}", what, problem.message()), path.string());
  }
  return Unit{};
}

Status remove_tree(const fs::path& path) {
  std::error_code problem;
  fs::remove_all(path, problem);
  return io_status(problem, "cannot remove", path);
}

Status sync_file(const fs::path& path) {
  const FileHandle file(::open(path.c_str(), O_RDONLY | O_CLOEXEC));
  if (!file || ::fsync(file.get()) != 0) {
    return fail(io_error("cannot sync file", path.string(), errno));
  }
  return Unit{};
}

Status sync_tree(const fs::path& folder) {
  std::error_code problem;
  for (const fs::directory_entry& entry : fs::directory_iterator(folder, problem)) {
    YETO_TRY(entry.is_directory() ? sync_tree(entry.path()) : sync_file(entry.path()));
  }
  YETO_TRY(io_status(problem, "cannot list", folder));
  return sync_directory(folder);
}

// Names that stand in the folder already, with the digests of those that the caller vouches for.
Result<Files> digest_new_files(const fs::path& folder, const SealOptions& options) {
  YETO_ASSIGN(const std::vector<std::string> names, list_files(folder));
  std::vector<std::string> unread;
  Files files;
  for (const std::string& name : names) {
    const auto known = options.digested.find(name);
    std::error_code problem;
    if (known != options.digested.end() &&
        fs::file_size(folder / name, problem) == known->second.bytes) {
      files.insert(*known);
    } else {
      unread.push_back(name);
    }
  }
  YETO_TRY(check_weights(folder, unread, options.rules));
  YETO_ASSIGN(Files read, digest_files(folder, unread));
  files.merge(read);
  return files;
}

Status write_manifest(const fs::path& folder, const Manifest& manifest, const SigningKey* key) {
  const std::string text = manifest_to_json(manifest);
  // A name that is no UTF-8, say, would come back as another one.
  YETO_ASSIGN(const Manifest back, manifest_from_json(text, (folder / kManifestName).string()));
  if (back.files != manifest.files) {
    return fail(ErrorCode::kDamaged, "a file name is not valid UTF-8", folder.string(),
                "rename the file");
  }
  std::error_code problem;
  fs::remove(folder / kSignatureName, problem);  // of an earlier manifest
  if (key != nullptr) {
    YETO_TRY(write_file_atomic(folder / kSignatureName, key->sign(as_bytes_view(text))));
  }
  return write_file_atomic(folder / kManifestName, text);
}

Status move_folder(const fs::path& from, const fs::path& to) {
  if (::rename(from.c_str(), to.c_str()) != 0) {
    return fail(io_error("cannot move the artifact into place", to.string(), errno));
  }
  return sync_directory(to.parent_path());
}

fs::path beside(const fs::path& target, std::string_view suffix) {
  return target.parent_path() / strf(".{}.{}", target.filename().string(), suffix);
}

bool is_same_folder(const FileHandle& handle, const fs::path& path) {
  struct stat open_one{};
  struct stat named{};
  return ::fstat(handle.get(), &open_one) == 0 && ::stat(path.c_str(), &named) == 0 &&
         open_one.st_ino == named.st_ino && open_one.st_dev == named.st_dev;
}

// The folder, made if missing, that nobody else writes to.
Result<FileLock> lock_folder(const fs::path& folder) {
  for (;;) {
    std::error_code problem;
    fs::create_directories(folder, problem);
    YETO_TRY(io_status(problem, "cannot create folder", folder));
    Result<FileLock> lock = FileLock::take_existing(folder, 0);
    if (!lock && lock.error().code == ErrorCode::kNotFound) {
      continue;
    }
    if (!lock && lock.error().code == ErrorCode::kConflict) {
      return fail(ErrorCode::kConflict, "another process is writing to this output folder",
                  folder.string(), "wait for it to finish, or choose another folder");
    }
    // Whoever had it may have published it just now: then the lock is on the finished artifact.
    if (!lock || is_same_folder(lock->file(), folder)) {
      return lock;
    }
  }
}

Status empty_folder(const fs::path& folder) {
  std::error_code problem;
  for (const fs::directory_entry& entry : fs::directory_iterator(folder, problem)) {
    YETO_TRY(remove_tree(entry.path()));
  }
  return io_status(problem, "cannot list", folder);
}

// "out/", "." and a link name a folder too.
fs::path named(const fs::path& given) {
  const fs::path path = fs::absolute(given).lexically_normal();
  const fs::path folder = follow_links(path.has_filename() ? path : path.parent_path());
  return folder.has_filename() ? folder : folder.parent_path();
}

// Of the folders that the target will lie in, the lowest that is there.
fs::path nearest_folder(const fs::path& target) {
  std::error_code problem;
  fs::path parent = named(target).parent_path();
  while (!fs::exists(parent, problem) && parent.has_relative_path()) {
    parent = parent.parent_path();
  }
  return parent;
}

}  // namespace

Status check_target(const fs::path& target) {
  std::error_code problem;
  const auto refuse = [&](const char* what, const char* hint) {
    return fail(ErrorCode::kDelivery, what, target.string(), hint);
  };
  const fs::file_status status = fs::status(target, problem);
  if (fs::exists(status)) {
    if (!fs::is_directory(status)) {
      return refuse("the output path is a file, not a folder", "choose a new or empty folder");
    }
    if (!fs::is_empty(target, problem) || problem) {
      return refuse("the output folder is not empty", "choose a new or empty folder");
    }
  }
  const fs::path parent = nearest_folder(target);
  if (!fs::is_directory(parent, problem)) {
    return refuse("a parent of the output path is not a folder", "choose another path");
  }
  if (::access(parent.c_str(), W_OK | X_OK) != 0) {
    return fail(ErrorCode::kPermission,
                strf("cannot create the output folder: {} is not writable", parent.string()),
                target.string(), "choose another path, or change the permissions");
  }
  return Unit{};
}

Status check_room(const fs::path& target, std::uint64_t bytes) {
  std::error_code problem;
  std::uint64_t free = fs::space(nearest_folder(target), problem).available;
  if (problem) {
    return Unit{};  // nobody knows
  }
  for (const fs::directory_entry& entry :
       fs::directory_iterator(beside(named(target), "draft"), problem)) {
    free += entry.is_regular_file(problem) ? entry.file_size(problem) : 0;
  }
  if (free < bytes) {
    return fail(
        ErrorCode::kDelivery,
        strf("the output needs {}, but the disk has {} free",
             human_bytes(static_cast<double>(bytes)), human_bytes(static_cast<double>(free))),
        target.string(), "free some disk space, or choose a folder on another disk");
  }
  return Unit{};
}

Files missing_weights(const fs::path& folder) {
  Files files = read_manifest(folder).value_or(Manifest{}).files;
  std::erase_if(files, [&](const auto& file) {
    std::error_code problem;
    return !is_weights_file(file.first) || fs::exists(folder / file.first, problem);
  });
  return files;
}

Result<Manifest> seal(const fs::path& folder, Manifest manifest, const SealOptions& options) {
  if (std::string card = model_card(folder, manifest);
      !card.empty() && !options.digested.contains(kModelCardName)) {
    // Without the weights, a card has only its notes. They replace those in the island's card.
    const std::string earlier = read_text_file(folder / kModelCardName).value_or("");
    if (const std::size_t at = earlier.find("\n## ");
        !options.elsewhere.empty() && at != earlier.npos && card.find("\n## ") == card.npos) {
      const std::size_t notes = std::min(earlier.find("\n**"), at);
      card = earlier.substr(0, notes + 1) + card + earlier.substr(at + 1);
    }
    YETO_TRY(write_file_atomic(folder / kModelCardName, card));
  }
  YETO_ASSIGN(manifest.files, digest_new_files(folder, options));
  manifest.files.insert(options.elsewhere.begin(), options.elsewhere.end());
  // No secret is delivered, even if an inherited recipe has one.
  for (const config::FlagSpec& flag : config::flag_table()) {
    if (flag.role == config::Role::kSecret) {
      manifest.recipe.erase(flag.field());
    }
  }
  replace_private_texts(manifest);
  manifest.tree_sha256 = tree_digest(manifest.files);
  manifest.created_utc = utc_text(wall_now());
  manifest.code.yeto = YETO_VERSION;
  YETO_TRY(sync_tree(folder));
  YETO_TRY(write_manifest(folder, manifest, options.key));
  return manifest;
}

Result<Draft> Draft::begin(const fs::path& given, DraftOptions options) {
  fs::path target = named(given);
  if (!options.replace) {
    YETO_TRY(check_target(target));
  }
  fs::path folder = beside(target, "draft");
  YETO_ASSIGN(FileLock lock, lock_folder(folder));
  if (!options.go_on) {
    YETO_TRY(empty_folder(folder));
  }
  return Draft(std::move(target), std::move(folder), std::move(lock), options.replace);
}

Draft::~Draft() { discard(); }

void Draft::discard() {
  if (lock_) {
    std::error_code ignored;
    fs::remove_all(folder_, ignored);
    lock_.reset();
  }
}

Result<Manifest> Draft::publish(Manifest manifest, const SealOptions& options) {
  YETO_ASSIGN(manifest, seal(folder_, std::move(manifest), options));
  YETO_TRY(place());
  return manifest;
}

Status Draft::place() {
  YETO_CHECK(lock_, "a draft is published once");
  const fs::path old = beside(target_, "old");
  if (replace_ && fs::exists(target_)) {
    YETO_TRY(remove_tree(old));
    YETO_TRY(move_folder(target_, old));
  }
  YETO_TRY(move_folder(folder_, target_));
  lock_.reset();
  return replace_ ? remove_tree(old) : Status(Unit{});
}

Status copy_files(const fs::path& from, const fs::path& to) {
  std::error_code problem;
  fs::create_directories(to, problem);
  YETO_TRY(io_status(problem, "cannot create folder", to));
  for (const fs::directory_entry& entry : fs::directory_iterator(from, problem)) {
    const fs::path target = to / entry.path().filename();
    const fs::file_status status = entry.symlink_status(problem);
    if (fs::is_directory(status)) {
      YETO_TRY(copy_files(entry.path(), target));
    } else if (fs::is_regular_file(status)) {
      fs::copy_file(entry.path(), target, fs::copy_options::overwrite_existing, problem);
      YETO_TRY(io_status(problem, "cannot copy", target));
      YETO_TRY(sync_file(target));
    } else {
      return fail(ErrorCode::kDamaged, "the folder contains a link or a special file",
                  entry.path().string());
    }
  }
  YETO_TRY(io_status(problem, "cannot list", from));
  return sync_directory(to);
}

Status copy_artifact(const fs::path& from, const fs::path& to, DraftOptions options) {
  YETO_ASSIGN(Draft draft, Draft::begin(to, options));
  YETO_TRY(copy_files(from, draft.folder()));
  YETO_ASSIGN(const Manifest manifest, read_manifest(draft.folder()));
  YETO_TRY(check_files(draft.folder(), manifest, Depth::kBytes));
  return draft.place();
}

}  // namespace yeto::artifact
