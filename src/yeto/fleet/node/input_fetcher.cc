// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/input_fetcher.h"

#include <unistd.h>

#include <algorithm>
#include <set>
#include <utility>

#include "yeto/base/digest.h"
#include "yeto/base/file_lock.h"
#include "yeto/base/words.h"
#include "yeto/data/rows/media_files.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/input_stamps.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr std::string_view kInputsFolder = "inputs/";

fs::path place_of_input(const FileEntry& input) { return "./" + input.name; }

// False for the run's own files, such as its code.
bool is_users_file(const FileEntry& input) {
  return input.name.starts_with(kInputsFolder) && is_plain_name(input.name);
}

fs::path original_of(const FileEntry& input) {
  return "/" + input.name.substr(kInputsFolder.size());
}

Status link_input(const fs::path& target, const fs::path& link) {
  std::error_code problem;
  fs::create_directories(link.parent_path(), problem);
  fs::create_symlink(target, link, problem);
  if (problem) {
    return fail(io_error("cannot link an input file", link.string(), problem.value()));
  }
  return Unit{};
}

}  // namespace

void InputFetcher::remove_stale_files(const std::vector<FileEntry>& inputs) {
  std::set<std::string_view> names;
  for (const FileEntry& input : inputs) {
    names.insert(input.name);
  }
  std::vector<fs::path> stale;
  std::error_code problem;
  for (const char* folder : kFolders) {
    for (const auto& entry : fs::recursive_directory_iterator(folder, problem)) {
      if (entry.is_symlink() || (!entry.is_directory() && !names.contains(entry.path().native()))) {
        stale.push_back(entry.path());
      }
    }
  }
  for (const fs::path& file : stale) {
    fs::remove(file, problem);
  }
}

Result<double> InputFetcher::plan(std::vector<FileEntry> inputs, fs::path shared_folder) {
  inputs_ = std::move(inputs);
  shared_folder_ = std::move(shared_folder);
  YETO_TRY(shared_folder_.empty() ? Unit{} : find_originals());
  double bytes = 0;
  for (const FileEntry& input : inputs_) {
    if (shared_folder_.empty() || size_of(shared_folder_ / input.sha256) != input.bytes) {
      bytes +=
          static_cast<double>(input.bytes - std::min(input.bytes, size_of(place_of_input(input))));
    }
  }
  return bytes;
}

Status InputFetcher::find_originals() {
  const auto listed = std::ranges::find(inputs_, kInputStamps, &FileEntry::name);
  if (listed == inputs_.end()) {
    return Unit{};
  }
  YETO_TRY(download(*listed, place_of_input(*listed)));
  YETO_ASSIGN(const std::string text, read_text_file(place_of_input(*listed), listed->bytes + 1));
  inputs_.erase(listed);
  std::vector<std::string> stamps = split(text, '\n');
  std::ranges::sort(stamps);
  for (FileEntry& input : std::exchange(inputs_, {})) {
    const bool is_here = is_users_file(input) && hooks_.pulse() &&
                         std::ranges::binary_search(stamps, input_stamp(original_of(input))) &&
                         ::access(original_of(input).c_str(), R_OK) == 0;
    (is_here ? in_place_ : inputs_).push_back(std::move(input));
  }
  return Unit{};
}

// Rows may not name an image through a link that leaves their folder, and there may be millions. So
// images are reached through a link to their top folder, unless a download would go through it.
Status InputFetcher::link_originals() {
  const auto top_of = [](const FileEntry& input) {
    return input.name.substr(0, input.name.find('/', kInputsFolder.size()));
  };
  std::set<std::string> folders;
  for (const FileEntry& input : in_place_) {
    if (data::is_image_name(input.name)) {
      folders.insert(top_of(input));
    }
  }
  for (const FileEntry& input : inputs_) {
    folders.erase(top_of(input));
  }
  for (const std::string& folder : folders) {
    YETO_TRY(link_input(original_of({folder}), folder));
  }
  std::size_t linked = in_place_.size();
  for (const FileEntry& input : in_place_) {
    if (folders.contains(top_of(input))) {
      continue;
    }
    if (data::is_image_name(input.name) || !hooks_.pulse()) {
      inputs_.push_back(input);
      linked -= 1;
    } else {
      YETO_TRY(link_input(original_of(input), place_of_input(input)));
    }
  }
  if (linked > 0) {
    hooks_.say(strf("reading {} input files in place", linked));
  }
  return Unit{};
}

// The files of `yeto join --data` by their digest. Only those of an input's size are read.
std::map<std::string, fs::path> InputFetcher::find_copies(const fs::path& folder) {
  std::set<std::uint64_t> sizes;
  for (const FileEntry& input : inputs_) {
    sizes.insert(input.bytes);
  }
  std::map<std::string, fs::path> out;
  for (const FileEntry& file : files_in("/", folder)) {
    if (sizes.contains(file.bytes)) {
      Sha256Stream digest;
      for (std::uint64_t at = 0; at < file.bytes && hooks_.pulse(); at += kChunkBytes) {
        digest.update(as_bytes_view(read_chunk("/" + file.name, at).value_or("")));
      }
      out.emplace(hex(digest.finish()), "/" + file.name);
    }
  }
  return out;
}

bool InputFetcher::take_copy(const FileEntry& input, const fs::path& copy) {
  if (!input.name.starts_with("inputs/") || !is_plain_name(input.name) || !hooks_.pulse()) {
    return false;
  }
  std::error_code problem;
  fs::create_directories(place_of_input(input).parent_path(), problem);
  fs::remove(place_of_input(input), problem);
  // Rows may not name an image through a link that leaves their folder.
  if (constexpr std::uint64_t kImageBytesMax = 256 << 20; input.bytes <= kImageBytesMax) {
    return fs::copy_file(copy, place_of_input(input), problem);
  }
  fs::create_symlink(copy, place_of_input(input), problem);
  return !problem;
}

Status InputFetcher::fetch_all(const fs::path& copies_folder) {
  constexpr std::size_t kCopiesNamed = 20;
  YETO_TRY(link_originals());
  const std::map<std::string, fs::path> copies = find_copies(copies_folder);
  std::vector<FileEntry> missing;
  std::size_t taken = 0;
  for (const FileEntry& input : inputs_) {
    const auto copy = copies.find(input.sha256);
    if (copy == copies.end() || !take_copy(input, copy->second)) {
      missing.push_back(input);
    } else if (++taken <= kCopiesNamed) {
      hooks_.say(strf("{}: using the local copy {}", input.name, copy->second.string()));
    }
  }
  if (taken > kCopiesNamed) {
    hooks_.say(strf("using local copies of {} more files", taken - kCopiesNamed));
  }
  for (std::span<const FileEntry> left = missing; !left.empty();) {
    YETO_ASSIGN(const std::size_t fetched, fetch_small(left));
    YETO_TRY(fetched == 0 ? fetch(left.front()) : Unit{});
    left = left.subspan(std::max<std::size_t>(fetched, 1));
  }
  return Unit{};
}

// Fetches as many of the first inputs as fit one message, so that images do not take a round trip
// each. Returns their number; fetch() is for an input that is large, faulty or already begun.
Result<std::size_t> InputFetcher::fetch_small(std::span<const FileEntry> inputs) {
  std::string names;
  std::size_t count = 0;
  for (std::uint64_t bytes = 0; count < std::min(inputs.size(), kInputsPerMessage); ++count) {
    bytes += inputs[count].bytes;
    if (bytes > kChunkBytes || !is_plain_name(inputs[count].name) ||
        size_of(place_of_input(inputs[count])) > 0) {
      break;
    }
    names += (count == 0 ? "" : "\n") + inputs[count].name;
  }
  if (count < 2 || !hooks_.pulse()) {
    return 0;
  }
  YETO_ASSIGN(const Reply reply, hooks_.call({.method = "get-many", .bytes = std::move(names)}));
  std::string_view left = reply.bytes;
  for (std::size_t i = 0; i < count; ++i) {
    const std::string_view content = left.substr(0, inputs[i].bytes);
    if (hex(sha256(as_bytes_view(content))) != inputs[i].sha256) {
      return i;
    }
    YETO_TRY(append_to(place_of_input(inputs[i]), content));
    left.remove_prefix(content.size());
  }
  return count;
}

Status InputFetcher::fetch(const FileEntry& input) {
  if (!is_plain_name(input.name) || !from_hex(input.sha256)) {
    return fail(ErrorCode::kProtocol, "an input file is outside the run folder", input.name);
  }
  if (shared_folder_.empty() || !is_users_file(input) || data::is_image_name(input.name)) {
    return download(input, place_of_input(input));
  }
  const std::string copy = (shared_folder_ / input.sha256).string();
  for (std::error_code problem; !fs::exists(copy, problem);) {
    const Result<FileLock> lock = FileLock::take(copy + ".lock", kSecond);
    if (!lock && (lock.error().code != ErrorCode::kConflict || !hooks_.pulse())) {
      return fail(lock.error());
    }
    if (lock && !fs::exists(copy, problem)) {
      YETO_TRY(download(input, copy + ".part"));
      YETO_TRY(move_file(copy + ".part", copy));
    }
  }
  return link_input(copy, place_of_input(input));
}

Status InputFetcher::download(const FileEntry& input, const fs::path& to) {
  const std::uint64_t kept = size_of(to);
  if (kept > 0 && kept < input.bytes) {
    hooks_.say(strf("{}: continuing the download after {}", input.name,
                    human_bytes(static_cast<double>(kept))));
  }
  Sha256Stream digest;
  std::uint64_t done = 0;
  for (bool more = true; more;) {
    if (!hooks_.pulse()) {
      return fail(ErrorCode::kClosed, "the download was interrupted");
    }
    YETO_ASSIGN(const std::string bytes,
                done < kept ? read_chunk(to, done) : download_chunk(input, to));
    digest.update(as_bytes_view(bytes));
    done += bytes.size();
    more = !bytes.empty() && done < std::max(kept, input.bytes);
  }
  if (hex(digest.finish()) == input.sha256) {
    return Unit{};
  }
  if (std::error_code problem; fs::remove(to, problem) && kept > 0) {
    hooks_.say(input.name + ": the copy on this machine has another digest; downloading it again");
    return download(input, to);
  }
  return fail(ErrorCode::kDamaged, "the file has changed since the run was launched", input.name,
              "restore the file, or start a new run");
}

Result<std::string> InputFetcher::download_chunk(const FileEntry& input, const fs::path& to) {
  YETO_ASSIGN(Reply reply, hooks_.call({"get", input.name, size_of(to)}));
  YETO_TRY(append_to(to, reply.bytes));
  return std::move(reply.bytes);
}

}  // namespace yeto::fleet
