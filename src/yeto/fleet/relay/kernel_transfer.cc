// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/relay/kernel_transfer.h"

#include "yeto/fleet/relay/files.h"

namespace yeto::fleet {
namespace {

bool is_kernel_archive(const std::string& name, std::uint64_t bytes) {
  return is_plain_name(name) && name.find('/') == name.npos && name.ends_with(".zip") &&
         bytes <= kChunkBytes;
}

}  // namespace

Status KernelArchives::fetch_all(const RelayCall& call) {
  for (std::uint64_t index = 0; index < kKernelArchivesMax; ++index) {
    YETO_ASSIGN(const Reply reply, call({.method = "kernels-get", .offset = index}));
    if (reply.files.empty()) {
      break;
    }
    const std::string& name = reply.files.front().name;
    if (is_kernel_archive(name, reply.bytes.size())) {
      offered_.insert(name);
      YETO_TRY(put_file(folder_ / name, reply.bytes));
    }
  }
  return Unit{};
}

Result<bool> KernelArchives::send_next(const RelayCall& call) {
  for (const FileEntry& file : files_in(folder_, folder_)) {
    // Each gets one try, so that a bad link is left to the heartbeats.
    if (is_kernel_archive(file.name, file.bytes) && offered_.insert(file.name).second) {
      YETO_ASSIGN(std::string bytes, read_chunk(folder_ / file.name, 0));
      YETO_TRY(call({.method = "kernels-put", .name = file.name, .bytes = std::move(bytes)}));
      return true;
    }
  }
  return false;
}

Result<Reply> kernel_archive_at(const std::filesystem::path& folder, std::uint64_t index) {
  const std::vector<FileEntry> kept = files_in(folder, folder);
  if (index >= kept.size()) {
    return Reply{};
  }
  YETO_ASSIGN(std::string bytes, read_chunk(folder / kept[index].name, 0));
  return Reply{.files = {kept[index]}, .bytes = std::move(bytes)};
}

void keep_kernel_archive(const std::filesystem::path& folder, const Request& request) {
  const std::vector<FileEntry> kept = files_in(folder, folder);
  std::uint64_t bytes = request.bytes.size();
  for (const FileEntry& file : kept) {
    bytes += file.bytes;
  }
  if (is_kernel_archive(request.name, request.bytes.size()) && kept.size() < kKernelArchivesMax &&
      bytes <= kKernelBytesMax) {
    static_cast<void>(put_file(folder / request.name, request.bytes));
  }
}

}  // namespace yeto::fleet
