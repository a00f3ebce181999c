// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/relay/files.h"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>

#include "yeto/base/files.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

// If it fails, so does what follows, with the file's name.
void make_folder_of(const fs::path& file) {
  std::error_code problem;
  fs::create_directories(file.parent_path(), problem);
}

}  // namespace

std::uint64_t size_of(const fs::path& file) {
  std::error_code problem;
  const std::uint64_t size = fs::file_size(file, problem);
  return problem ? 0 : size;
}

Result<std::string> read_chunk(const fs::path& file, std::uint64_t offset) {
  const FileHandle in(::open(file.c_str(), O_RDONLY | O_CLOEXEC));
  if (!in) {
    return fail(ErrorCode::kNotFound, strf("cannot open {}", file.string()));
  }
  const auto size = static_cast<std::uint64_t>(::lseek(in.get(), 0, SEEK_END));
  std::string out(std::min<std::uint64_t>(size - std::min(size, offset), kChunkBytes), '\0');
  const ssize_t count = ::pread(in.get(), out.data(), out.size(), static_cast<off_t>(offset));
  if (count < 0) {
    return fail(io_error("cannot read", file.string(), errno));
  }
  out.resize(static_cast<std::size_t>(count));
  return out;
}

Status append_to(const fs::path& file, std::string_view bytes) {
  make_folder_of(file);
  const FileHandle out(::open(file.c_str(), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644));
  return out ? write_all(out.get(), as_bytes_view(bytes), file)
             : fail(io_error("cannot write", file.string(), errno));
}

Status put_file(const fs::path& file, std::string_view bytes, unsigned mode) {
  make_folder_of(file);
  return write_file_atomic(file, bytes, mode);
}

Status move_file(const fs::path& from, const fs::path& to) {
  make_folder_of(to);
  const FileHandle file(::open(from.c_str(), O_RDONLY | O_CLOEXEC));
  if (!file || ::fsync(file.get()) != 0 || ::rename(from.c_str(), to.c_str()) != 0) {
    return fail(io_error("cannot move a file", to.string(), errno));
  }
  return sync_directory(to.parent_path());
}

std::vector<FileEntry> files_in(const fs::path& root, const fs::path& place) {
  std::vector<FileEntry> out;
  const auto add = [&](const fs::path& file) {
    if (std::error_code problem; fs::is_regular_file(file, problem)) {
      out.push_back({file.lexically_relative(root).string(), size_of(file)});
    }
  };
  add(place);
  std::error_code problem;
  for (fs::recursive_directory_iterator at(place, problem), end; !problem && at != end;
       at.increment(problem)) {
    add(at->path());
  }
  std::ranges::sort(out, {}, &FileEntry::name);
  return out;
}

std::vector<FileEntry> shown_files(const RunPaths& paths) {
  std::vector<fs::path> places = {paths.state_json(), paths.journal(), paths.status_json(),
                                  paths.tickets(),    paths.logs(),    paths.tape(),
                                  paths.links()};
  std::error_code problem;
  for (const auto& island : fs::directory_iterator(paths.island(0).parent_path(), problem)) {
    places.push_back(island.path() / paths.metrics(0).filename());
    places.push_back(island.path() / paths.anomalies(0).filename());
    places.push_back(island.path() / paths.samples(0).filename());
  }
  for (const auto& report : fs::directory_iterator(paths.backup_problems(), problem)) {
    if (report.path().filename().string().starts_with("island-")) {
      places.push_back(report.path());
    }
  }
  std::vector<FileEntry> out;
  for (const fs::path& place : places) {
    std::ranges::move(files_in(paths.root, place), std::back_inserter(out));
  }
  // The adapters of sample grids are large, and come with the result.
  std::erase_if(out, [](const FileEntry& file) { return file.name.ends_with(".safetensors"); });
  return out;
}

void drop_incomplete_lines(const RunPaths& paths) {
  for (const FileEntry& file : shown_files(paths)) {
    const fs::path path = paths.root / file.name;
    if (path.extension() != ".jsonl" &&
        path.parent_path() != paths.node_log(0, 0, 0).parent_path()) {
      continue;
    }
    const std::uint64_t begin = file.bytes - std::min<std::uint64_t>(file.bytes, kChunkBytes);
    const std::string tail = read_chunk(path, begin).value_or("");
    if (std::error_code problem; !tail.empty() && tail.back() != '\n' && path != paths.journal()) {
      fs::resize_file(path, begin + (tail.rfind('\n') + 1), problem);
    }
  }
}

}  // namespace yeto::fleet
