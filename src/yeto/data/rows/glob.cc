// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/glob.h"

#include <fnmatch.h>

#include <algorithm>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

namespace fs = std::filesystem;

// The part before the first slash, which is taken away with it.
std::string_view take_name(std::string_view& path) {
  const std::size_t slash = std::min(path.find('/'), path.size());
  const std::string_view name = path.substr(0, slash);
  path.remove_prefix(std::min(slash + 1, path.size()));
  return name;
}

bool name_matches(std::string_view pattern, std::string_view name) {
  return !name.starts_with('.') &&
         ::fnmatch(std::string(pattern).c_str(), std::string(name).c_str(), FNM_NOESCAPE) == 0;
}

struct Listing {
  const std::size_t levels;
  std::vector<std::string> names;
};

Status collect(const fs::path& folder, const std::string& before, std::size_t depth, Listing& out) {
  if (depth >= kFolderDepthMax) {
    return fail(ErrorCode::kData, "folders are nested too deeply", folder.string(),
                "a link may point back to a folder above it");
  }
  std::error_code error;
  fs::directory_iterator entries(folder, error);
  for (; !error && entries != fs::directory_iterator(); entries.increment(error)) {
    const std::string name = entries->path().filename().string();
    std::error_code gone;  // a link to nowhere is neither file nor folder
    if (name.starts_with('.')) {
      continue;
    }
    if (!entries->is_directory(gone)) {
      if (entries->is_regular_file(gone)) {
        out.names.push_back(before + name);
      }
    } else if (depth < out.levels) {
      YETO_TRY(collect(entries->path(), before + name + "/", depth + 1, out));
    }
  }
  if (error) {
    return fail(io_error("cannot read folder", folder.string(), error.value()));
  }
  return Unit{};
}

}  // namespace

bool has_glob(std::string_view text) { return text.find_first_of("*?[") != std::string_view::npos; }

// After a mismatch it returns only to the last **, which bounds the time.
bool matches_glob(std::string_view pattern, std::string_view path) {
  std::string_view after_star;
  std::string_view path_there;
  while (!path.empty() || !pattern.empty()) {
    std::string_view patterns_left = pattern;
    std::string_view names_left = path;
    const std::string_view wanted = take_name(patterns_left);
    if (wanted == "**") {
      pattern = after_star = patterns_left;
      path_there = path;
    } else if (!pattern.empty() && !path.empty() && name_matches(wanted, take_name(names_left))) {
      pattern = patterns_left;
      path = names_left;
    } else if (!path_there.empty() && !take_name(path_there).starts_with('.')) {
      pattern = after_star;
      path = path_there;
    } else {
      return false;
    }
  }
  return true;
}

Result<std::vector<std::string>> files_below(const fs::path& folder, std::size_t levels) {
  Listing out{levels, {}};
  YETO_TRY(collect(folder, "", 0, out));
  std::sort(out.names.begin(), out.names.end());
  return std::move(out.names);
}

Result<std::vector<std::string>> expand_glob(const std::string& pattern) {
  // Only what lies below the last folder without a pattern is looked at.
  const std::size_t slash = pattern.rfind('/', pattern.find_first_of("*?["));
  const std::string folder = slash == std::string::npos ? "" : pattern.substr(0, slash + 1);
  const std::string below = pattern.substr(folder.size());
  std::error_code error;
  if (!fs::is_directory(folder.empty() ? "." : folder, error)) {
    return std::vector<std::string>{};
  }
  const bool any_depth = below.find("**") != std::string::npos;
  const auto slashes = static_cast<std::size_t>(std::count(below.begin(), below.end(), '/'));
  YETO_ASSIGN(const std::vector<std::string> names,
              files_below(folder.empty() ? "." : folder, any_depth ? kFolderDepthMax : slashes));
  std::vector<std::string> out;
  for (const std::string& name : names) {
    if (matches_glob(below, name)) {
      out.push_back(folder + name);
    }
  }
  return out;
}

}  // namespace yeto::data
