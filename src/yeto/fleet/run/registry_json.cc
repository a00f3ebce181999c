// SPDX-License-Identifier: Apache-2.0
#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cstdlib>
#include <set>

#include "yeto/base/digest.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/json_text.h"
#include "yeto/base/rng.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/run/run_record.h"
#include "yeto/fleet/run/ulid.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

Status make_folder(const fs::path& path, unsigned mode) {
  if (::mkdir(path.c_str(), mode) != 0 && errno != EEXIST) {
    return fail(io_error("cannot create folder", path.string(), errno));
  }
  return Unit{};
}

Status make_parents(const fs::path& path) {
  Status made = create_private_folders(path);
  if (!made) {
    made.error().hint = "set YETO_HOME to a writable folder";
  }
  return made;
}

// The link of a name leads to a run's entry beside it. Other links lead to folders elsewhere.
bool is_link_of_name(const fs::path& entry) {
  std::error_code problem;
  const fs::path target = fs::read_symlink(entry, problem);
  return !problem && !target.has_parent_path();
}

Status make_subfolders(const RunPaths& paths) {
  YETO_TRY(make_folder(paths.security(), 0700));
  make_private(paths.root);  // A copy may have lost the modes.
  make_private(paths.security());
  for (const fs::path& folder : {paths.logs(), paths.logs() / "learner", paths.tape().parent_path(),
                                 paths.checkpoint(), paths.root / "islands"}) {
    YETO_TRY(make_folder(folder, 0755));
  }
  return Unit{};
}

}  // namespace

std::string variable(const std::string& name, const std::string& fallback) {
  const char* value = std::getenv(name.c_str());
  return value != nullptr ? value : fallback;
}

fs::path Registry::default_dir() {
  if (const std::string runs = variable("YETO_RUNS_DIR"); !runs.empty()) {
    return fs::absolute(runs).lexically_normal();
  }
  return yeto_home() / "runs";
}

Result<FileLock> Registry::lock_claims() const {
  YETO_TRY(make_parents(dir_ / "claims"));
  return FileLock::take(dir_ / "claims" / ".lock", FileLock::kForever);
}

std::optional<Claim> Registry::read_claim(const std::string& name) const {
  const fs::path path = dir_ / "claims" / name;
  const Result<std::string> text = read_json_text(path, 1 << 16);
  if (!text) {
    return std::nullopt;
  }
  try {
    const auto json = parse_json(*text);
    return Claim{json.at("run_id").get<std::string>(),
                 json.at("folder").get<std::string>(),
                 {json.value("pid", std::int64_t{0}), json.value("start_time", std::uint64_t{0})},
                 json.value("at", 0.0)};
  } catch (const Json::exception&) {
    // A launch that died between making and filling the claim. It holds the name for nobody.
    return Claim{};
  }
}

Status Registry::claim(const std::string& name, const Claim& claim) const {
  const fs::path path = dir_ / "claims" / name;
  FileHandle file(::open(path.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0644));
  if (!file) {
    if (errno == EEXIST) {
      return fail(ErrorCode::kNameTaken, strf("the name {} is in use", name), path.string());
    }
    return fail(io_error("cannot reserve the run name", path.string(), errno));
  }
  const Json json = {{"schema", "yeto.claim/1"},
                     {"run_id", claim.run_id},
                     {"folder", claim.folder},
                     {"pid", claim.by.pid},
                     {"start_time", claim.by.start_time},
                     {"at", claim.at}};
  const std::string text = json.dump() + "\n";
  YETO_TRY(write_all(file.get(), as_bytes_view(std::string_view(text)), path));
  if (::fsync(file.get()) != 0) {
    return fail(io_error("cannot save the reservation of the run name", path.string(), errno));
  }
  return sync_directory(path.parent_path());
}

Status Registry::release(const std::string& name, const std::string& run_id) const {
  const std::optional<Claim> held = read_claim(name);
  if (!held || held->run_id != run_id) {
    return Unit{};
  }
  const fs::path path = dir_ / "claims" / name;
  if (::unlink(path.c_str()) != 0 && errno != ENOENT) {
    return fail(io_error("cannot release the run name", path.string(), errno));
  }
  return sync_directory(path.parent_path());
}

Result<RunPaths> Registry::create(const std::string& name, const std::string& run_id) const {
  YETO_TRY(make_parents(dir_));
  RunPaths paths{dir_ / strf("{}.{}", name, run6(run_id))};
  if (::mkdir(paths.root.c_str(), 0700) != 0) {
    return fail(io_error("cannot create the run folder", paths.root.string(), errno));
  }
  YETO_TRY(make_subfolders(paths));
  return paths;
}

Result<RunPaths> Registry::adopt(const std::string& name, const std::string& run_id,
                                 const RunPaths& paths) const {
  YETO_TRY(make_parents(dir_));
  YETO_TRY(make_subfolders(paths));
  std::error_code problem;
  const bool inside = fs::equivalent(paths.root.parent_path(), dir_, problem);
  if (inside && paths.root.filename() != name) {  // That name is needed for the link.
    return paths;
  }
  const std::string usual = strf("{}.{}", name, run6(run_id));
  fs::path entry = dir_ / usual;
  for (int number = 2; fs::exists(entry, problem); ++number) {
    if (fs::equivalent(entry, paths.root, problem)) {
      return RunPaths{entry};
    }
    entry = dir_ / strf("{}-{}", usual, number);
  }
  fs::remove(entry, problem);  // A link to a folder that is gone.
  inside ? fs::rename(paths.root, entry, problem) : fs::create_symlink(paths.root, entry, problem);
  if (problem) {
    return fail(io_error("cannot enter the run in the registry", entry.string(), problem.value()));
  }
  return RunPaths{entry};
}

Status Registry::link_newest(const std::string& name, const RunPaths& paths) const {
  const fs::path link = dir_ / name;
  const fs::path temp = dir_ / strf(".{}.{:016x}.tmp", name, random_u64());
  if (::symlink(paths.root.filename().c_str(), temp.c_str()) != 0) {
    return fail(io_error("cannot link the run", temp.string(), errno));
  }
  if (::rename(temp.c_str(), link.c_str()) != 0) {
    const int problem = errno;
    ::unlink(temp.c_str());
    return fail(io_error("cannot link the run", link.string(), problem));
  }
  return sync_directory(dir_);
}

Result<RunPaths> Registry::find(const std::string& name) const {
  std::error_code problem;
  const auto is_run = [&](const fs::path& folder) {
    return fs::exists(RunPaths{folder}.run_json(), problem);
  };
  if (!name.empty() && name.front() != '.' && name.find('/') == std::string::npos) {
    // Only the link of a name is followed: a run's claim is found beside its entry.
    const fs::path dir = fs::canonical(dir_, problem);
    const fs::path entry =
        is_link_of_name(dir / name) ? dir / fs::read_symlink(dir / name, problem) : dir / name;
    if (!dir.empty() && is_run(entry)) {
      return RunPaths{entry};
    }
    // A folder that was copied here has no link, and may have been renamed.
    const std::vector<RunPaths> all = list();
    for (auto run = all.rbegin(); run != all.rend(); ++run) {
      if (read_state(*run).value_or(StoredState{}).name == name) {
        return RunPaths{dir / run->root.filename()};
      }
    }
  }
  if (!name.empty() && is_run(name)) {
    return RunPaths{fs::canonical(name, problem)};
  }
  return fail(ErrorCode::kNotFound, strf("there is no run \"{}\"", name), dir_.string(),
              "yeto status lists the runs; YETO_HOME or YETO_RUNS_DIR sets where they are stored");
}

std::vector<RunPaths> Registry::list() const {
  std::set<std::pair<fs::file_time_type, fs::path>> found;
  std::error_code problem;
  for (const fs::directory_entry& entry : fs::directory_iterator(dir_, problem)) {
    const RunPaths paths{entry.path()};
    if (!is_link_of_name(entry.path()) && entry.is_directory(problem) &&
        fs::exists(paths.run_json(), problem)) {
      found.emplace(fs::last_write_time(paths.run_json(), problem), paths.root);
    }
  }
  std::vector<RunPaths> out;
  for (const auto& [time, root] : found) {
    out.push_back({root});
  }
  return out;
}

Result<FileLock> lock_run(const RunPaths& paths, Nanos patience) {
  Result<FileLock> lock = FileLock::take(paths.lock(), patience);
  if (!lock && lock.error().code == ErrorCode::kConflict) {
    return fail(ErrorCode::kNameTaken, "the run is locked by another controller or command",
                paths.lock().string(), "try again");
  }
  return lock;
}

Status write_secrets(const RunPaths& paths, int seats) {
  std::array<std::uint8_t, 32> secret{};
  random_bytes(secret);
  YETO_TRY(write_file_atomic(paths.run_token(), hex(secret) + "\n", 0600));
  for (int seat = 0; seat < seats; ++seat) {
    const std::string info = strf("yeto-seat-{}", seat);
    const Sha256 key = hkdf_sha256(secret, as_bytes_view(std::string_view(info)));
    YETO_TRY(write_file_atomic(paths.seat_key(seat), hex(key) + "\n", 0600));
  }
  return Unit{};
}

}  // namespace yeto::fleet
